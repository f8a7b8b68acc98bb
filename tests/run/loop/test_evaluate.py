"""What a run measures: any metrics, any direction, on any layout, and what is refused before it begins."""

import collections
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from jax.sharding import AxisType
from sklearn.metrics import roc_auc_score

import jaxdist as jd
from jaxdist.run.evaluation import evaluate
from jaxdist.run.evaluation.metric_checks import check_evaluations, check_first_batches

WORKERS = 4
DRAW = np.random.default_rng(0)
X = DRAW.normal(size=(40, 3)).astype(np.float32)
Y = (X @ np.array([1.0, -2.0, 0.5]) + DRAW.normal(size=40) > 0).astype(np.int32)
TOKENS = DRAW.integers(0, 3, size=(11, 6)).astype(np.int32)
# Each worker's own parameters, far apart.
POINTS = DRAW.normal(size=(WORKERS, 3)).astype(np.float32)


def apart(mesh=None):
    """A trainer, and a state in which worker i is at POINTS[i] and the readout at their mean."""

    def loss(params, batch, key):
        return jnp.sum((params - batch) ** 2) / 2, {}

    alone = jd.local_sgd(optax.sgd(1.0), period=100)
    trainer = jd.execute(alone, loss, workers=WORKERS, mesh=mesh)
    state, _ = trainer.step(trainer.init(jnp.zeros(3)), POINTS)
    return trainer, state


def measured(evaluations, *, devices=1, fsdp=1, seed=0):
    """The numbers of evaluations at POINTS."""
    sizes = (devices, fsdp) if fsdp > 1 else (devices,)
    mesh = jax.make_mesh(
        sizes,
        ("worker", "fsdp")[: len(sizes)],
        axis_types=(AxisType.Auto,) * len(sizes),
        devices=jax.devices()[: devices * fsdp],
    )
    trainer, state = apart(mesh)
    check_first_batches(evaluations, jnp.zeros(3), workers=WORKERS)
    made = evaluate.Evaluator(evaluations, trainer, seed=seed, every=1)
    return made.measure(state, [*evaluations])


def perplexity(calls=None):
    """exp of the mean over tokens of all sentences, which come in batches of 4, 4 and 3."""

    def measure(params, batch, key):
        if calls is not None:
            calls.append(batch.shape)
        losses = -jax.nn.log_softmax(params)[batch]
        known = (batch > 0).astype(losses.dtype)  # a filling counts for nothing
        return {"loss": jnp.sum(losses * known), "tokens": jnp.sum(known)}

    def batches():
        for start in range(0, len(TOKENS), 4):
            yield TOKENS[start : start + 4]

    def compute(sums):
        return {"perplexity": np.exp(sums["loss"] / sums["tokens"])}

    return jd.tasks.Evaluation(batches, measure, compute, better="lower")


def perplexity_at(params):
    log = params - np.log(np.exp(params).sum())
    return np.exp(-log[TOKENS[TOKENS > 0]].mean())


def auc():
    """The area under the curve of all scores: neither a mean nor a sum."""
    return jd.tasks.Evaluation(
        jd.tasks.evaluation.batched({"x": X, "y": Y}, 16),
        lambda params, batch, key: {"score": batch["x"] @ params, "y": batch["y"]},
        lambda rows: {"auc": roc_auc_score(rows["y"], rows["score"])},
        merge="stack",
        better="higher",
    )


LAYOUTS = [{"devices": 1}, {"devices": 2}, {"devices": 4}, {"devices": 2, "fsdp": 2}]
EACH_LAYOUT = pytest.mark.parametrize("layout", sample(LAYOUTS, [LAYOUTS[1], LAYOUTS[3]]))


@pytest.mark.medium
@EACH_LAYOUT
def test_a_perplexity_is_of_sums_over_all_tokens_and_the_worst_is_the_highest(layout):
    metrics = measured({"text": perplexity()}, **layout)
    assert metrics["text/perplexity"] == pytest.approx(perplexity_at(POINTS.mean(0)), rel=1e-5)
    scores = [perplexity_at(point) for point in POINTS]
    assert metrics["text/worst_perplexity"] == pytest.approx(max(scores), rel=1e-5)
    means = [np.exp(-np.mean(part)) for part in np.array_split(np.log(scores), 2)]
    assert metrics["text/perplexity"] != pytest.approx(np.mean(means), rel=1e-3)


@pytest.mark.medium
@EACH_LAYOUT
def test_an_auc_is_of_all_rows_in_order(layout):
    metrics = measured({"test": auc()}, **layout)
    assert metrics["test/auc"] == pytest.approx(roc_auc_score(Y, X @ POINTS.mean(0)))
    worst = min(roc_auc_score(Y, X @ point) for point in POINTS)
    assert metrics["test/worst_auc"] == pytest.approx(worst)


@pytest.mark.medium
@EACH_LAYOUT
@pytest.mark.parametrize("merge", ["sum", "stack"])
def test_each_worker_is_measured_on_its_own_examples_and_the_readout_on_all(layout, merge):
    """Hospitals: ten patients each, in batches of six and four."""
    x, y = X.reshape(WORKERS, 10, 3), Y.reshape(WORKERS, 10)

    def measure(params, batch, key):
        error = (batch["x"] @ params - batch["y"].astype(jnp.float32)) ** 2
        return error if merge == "stack" else {"error": error.sum(), "count": jnp.int32(error.size)}

    def compute(merged):
        return {"error": merged.mean() if merge == "stack" else merged["error"] / merged["count"]}

    hospitals = jd.tasks.Evaluation(
        jd.tasks.evaluation.batched({"x": x, "y": y}, 6, axis=1),
        measure,
        compute,
        merge=merge,
        per_worker=True,
        better="lower",
    )
    metrics = measured({"hospitals": hospitals}, **layout)
    whole = np.mean((X @ POINTS.mean(0) - Y) ** 2)
    scores = [np.mean((x[w] @ POINTS[w] - y[w]) ** 2) for w in range(WORKERS)]
    assert metrics["hospitals/error"] == pytest.approx(whole, rel=1e-5)
    assert metrics["hospitals/worst_error"] == pytest.approx(max(scores), rel=1e-5)


@pytest.mark.medium
def test_hospitals_of_unlike_sizes_are_filled_up_with_examples_of_no_weight():
    sizes = [10, 7, 1, 4]
    weight = np.array([[float(i < size) for i in range(10)] for size in sizes], np.float32)
    examples = {"x": X.reshape(WORKERS, 10, 3), "weight": weight}
    made = jd.tasks.evaluation.mean(
        lambda params, batch: {"score": batch["x"] @ params},
        examples,
        weight="weight",
        per_worker=True,
        better={"score": "higher"},
    )
    metrics = measured({"own": made})
    scores = [(examples["x"][w, : sizes[w]] @ POINTS[w]).mean() for w in range(WORKERS)]
    every = np.concatenate([examples["x"][w, : sizes[w]] for w in range(WORKERS)])
    assert metrics["own/score"] == pytest.approx((every @ POINTS.mean(0)).mean(), rel=1e-4)
    assert metrics["own/worst_score"] == pytest.approx(min(scores), rel=1e-5)


@EACH_LAYOUT
def test_the_distance_of_the_workers_from_their_mean(layout):
    metrics = measured({}, **layout)
    distance = np.sqrt(np.square(POINTS - POINTS.mean(0)).sum(1).mean())
    assert metrics == {"consensus_distance": pytest.approx(distance, rel=1e-6)}


@pytest.mark.parametrize("size", [1e-30, 1e30])
def test_the_distance_of_the_workers_has_any_size(monkeypatch, size):
    monkeypatch.setattr(f"{__name__}.POINTS", (size * POINTS).astype(np.float32))
    distance = size * np.sqrt(np.square(POINTS / size - (POINTS / size).mean(0)).sum(1).mean())
    assert measured({})["consensus_distance"] == pytest.approx(distance, rel=1e-5, abs=0)


def noisy(better="higher"):
    def measure(params, batch, key):
        return {"drawn": jax.random.normal(key), "point": params.sum()}

    return jd.tasks.Evaluation(
        lambda: [np.ones(2, np.float32)] * 3, measure, lambda sums: sums, better=better
    )


@pytest.mark.medium
@pytest.mark.parametrize("layout", sample(LAYOUTS))
def test_a_key_depends_on_the_seed_and_the_batch_alone(layout):
    first = measured({"a": noisy()})
    assert measured({"a": noisy()}, **layout) == pytest.approx(first, rel=1e-6)
    # Every worker draws the same: they differ by their parameters only.
    assert first["a/worst_drawn"] == pytest.approx(first["a/drawn"], rel=1e-6)
    keys = [jax.random.fold_in(jax.random.key(0), i) for i in range(3)]
    assert first["a/drawn"] != pytest.approx(sum(float(jax.random.normal(k)) for k in keys))
    assert measured({"a": noisy()}, seed=1)["a/drawn"] != first["a/drawn"]
    other = noisy()._replace(batches=lambda: [np.ones(2, np.float32)])
    assert measured({"a": other})["a/drawn"] * 3 != pytest.approx(first["a/drawn"])


@pytest.mark.medium
def test_a_measure_is_compiled_once_for_each_size_of_a_batch():
    calls = []
    made = {"text": perplexity(calls)}
    trainer, state = apart()
    run = evaluate.Evaluator(made, trainer, seed=0, every=1)
    first = run.measure(state, ["text"])
    seen = collections.Counter(calls)
    assert seen.keys() == {(4, 6), (3, 6)}
    assert run.measure(state, ["text"]) == first
    assert collections.Counter(calls) == seen, "the second evaluation traced it again"


def test_without_a_better_direction_only_the_readout_is_measured():
    calls = []

    def measure(params, batch, key):
        calls.append(params.shape)
        return params.sum()

    plain = jd.tasks.Evaluation(lambda: [X], measure, lambda x: {"sum": x})
    metrics = measured({"a": plain})
    assert set(metrics) == {"a/sum", "consensus_distance"}
    assert len(calls) == 2, "once for its shapes, once for the program of the readout"


@pytest.mark.medium
def test_metrics_of_one_pass_may_have_their_own_directions():
    def compute(merged):
        return {"low": merged, "high": merged, "none": merged}

    made = jd.tasks.Evaluation(
        lambda: [X],
        lambda params, batch, key: (batch @ params).sum(),
        compute,
        better={"low": "lower", "high": "higher"},
    )
    metrics = measured({"a": made})
    scores = [(X @ point).sum() for point in POINTS]
    assert metrics["a/worst_low"] == pytest.approx(max(scores), rel=1e-4)
    assert metrics["a/worst_high"] == pytest.approx(min(scores), rel=1e-4)
    assert "a/worst_none" not in metrics


@pytest.mark.medium
def test_long_sums_keep_the_precision_that_float32_and_int32_would_lose():
    many = jd.tasks.Evaluation(
        lambda: [np.ones(1, np.float32)] * 5,
        lambda params, batch, key: {
            "count": jnp.int32(2**30),
            "half": batch.astype(jnp.bfloat16).sum(),
        },
        lambda sums: sums,
    )
    metrics = measured({"a": many})
    assert metrics["a/count"] == 5 * 2**30
    assert metrics["a/half"] == 5
    rows = many._replace(
        measure=lambda p, batch, k: batch.astype(jnp.bfloat16),
        compute=lambda rows: {"rows": len(rows), "sum": rows.sum()},
        merge="stack",
    )
    assert measured({"a": rows})["a/rows"] == 5


@pytest.mark.medium
def test_a_worker_without_a_number_is_the_worst_and_is_left_out_of_the_record(capsys):
    made = jd.tasks.Evaluation(
        lambda: [X],
        lambda params, batch, key: params.sum(),
        lambda x: {"root": math.nan if x < POINTS.sum(1).min() + 1e-4 else x},
        better="higher",
    )
    metrics = measured({"a": made})
    assert math.isnan(metrics["a/worst_root"])
    undefined = set()
    kept = evaluate.drop_non_finite(7, metrics, print, undefined)
    assert evaluate.drop_non_finite(8, metrics, print, undefined) == kept
    assert kept.keys() == {"a/root", "consensus_distance"}
    assert capsys.readouterr().out == (
        "step 7: a/worst_root is nan; it is not recorded while it is not finite\n"
    )


def plain(**changes):
    fields = {
        "batches": lambda: [X],
        "measure": lambda params, batch, key: (batch @ params).sum(),
        "compute": lambda x: {"sum": x},
    }
    return jd.tasks.Evaluation(**{**fields, **changes})


def once():
    return iter([X])


ONCE = once()
REFUSED = {
    "no mapping": (lambda: [plain()], "expected a mapping"),
    "a name with a slash": (lambda: {"a/b": plain()}, "'a/b'"),
    "no name": (lambda: {"": plain()}, "''"),
    "a function": (lambda: {"a": len}, "expected a jd.tasks.Evaluation"),
    "batches": (lambda: {"a": plain(batches=[X])}, "batches of the evaluation 'a' is a list"),
    "measure": (lambda: {"a": plain(measure=lambda p: p)}, "measure(params, batch, key)"),
    "compute": (lambda: {"a": plain(compute=lambda: 0)}, "compute(merged)"),
    "merge": (lambda: {"a": plain(merge="mean")}, "merge='mean'"),
    "better": (lambda: {"a": plain(better="more")}, "better='more'"),
    "better of one": (lambda: {"a": plain(better={"x": "max"})}, "'max'"),
    "every": (lambda: {"a": plain(every=0)}, "every of the evaluation 'a'"),
    "no batches": (lambda: {"a": plain(batches=list)}, "no batches"),
    "batches that are had once": (lambda: {"a": plain(batches=lambda: ONCE)}, "same iterator"),
    "text": (lambda: {"a": plain(batches=lambda: [np.array(["a"])])}, "encode it first"),
    "other workers": (lambda: {"a": plain(per_worker=True)}, "4 workers"),
    "a scalar row": (lambda: {"a": plain(merge="stack")}, "returns a scalar"),
    "nothing measured": (lambda: {"a": plain(measure=lambda p, b, k: {})}, "returns no array"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_statically_invalid_evaluations_are_rejected_before_the_first_step(name):
    make, message = REFUSED[name]

    def look(evaluations):
        check_evaluations(evaluations)
        check_first_batches(evaluations, jnp.zeros(3), workers=WORKERS)

    look({"a": plain()})
    with pytest.raises(jd.Refused) as raised:
        look(make())
    assert message in str(raised.value)


LATER = {
    "no dict": (plain(compute=lambda x: x), "returned a"),
    "a slash": (plain(compute=lambda x: {"a/b": x}), "'a/b'"),
    "an array": (plain(compute=lambda x: {"x": X}), "shape (40, 3)"),
    "a text": (plain(compute=lambda x: {"x": "much"}), "expected a number"),
    "two of a name": (
        plain(compute=lambda x: {"x": x, "worst_x": x}, better="higher"),
        "'worst_x'",
    ),
    "better of nothing": (plain(better={"y": "lower"}), "has y"),
    "unlike shapes": (
        plain(
            batches=lambda: [X[:9], X[9:]],
            measure=lambda p, b, k: b @ p,
            compute=lambda x: {"count": len(x)},
        ),
        ".sum(0) over the examples",
    ),
    "unlike structures": (
        plain(
            batches=lambda: [X[:9], X[9:]],
            measure=lambda p, b, k: {"a" if len(b) == 9 else "b": b.sum()},
            compute=lambda x: {"count": len(x)},
        ),
        "for another",
    ),
}


@pytest.mark.medium
@pytest.mark.parametrize("name", LATER)
def test_invalid_results_of_an_evaluation_are_rejected_by_name(name):
    made, message = LATER[name]
    with pytest.raises(jd.Refused) as raised:
        measured({"mine": made})
    assert message in str(raised.value)
    assert "'mine'" in str(raised.value)


def test_the_evaluations_of_a_run_are_validated_at_construction():
    task = jd.tasks.digits(2)._replace(evaluations={"a/b": plain()})
    with pytest.raises(jd.Refused, match="a/b"):
        jd.Experiment(algorithm=jd.all_reduce(optax.sgd(0.1)), task=task, steps=1, workers=2)


def test_each_evaluation_has_its_own_cadence_and_all_come_after_the_last_step():
    trainer, _ = apart()
    made = {"often": plain(every=2), "seldom": plain(every=6), "usual": plain()}
    due = evaluate.Evaluator(made, trainer, seed=0, every=4).due
    assert {step: due(step, step == 13) for step in range(1, 14) if due(step, step == 13)} == {
        2: ["often"], 4: ["often", "usual"], 6: ["often", "seldom"], 8: ["often", "usual"],
        10: ["often"], 12: ["often", "seldom", "usual"], 13: ["often", "seldom", "usual"],
    }  # fmt: skip
    none = evaluate.Evaluator({}, trainer, seed=0, every=4).due
    assert [none(step, False) for step in (3, 4)] == [None, []]
