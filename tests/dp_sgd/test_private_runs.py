"""Runs and sites with `jd.DPSGD`: their noise, their budget, and what they reject."""

import dataclasses
import hashlib
import json
import shutil
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from private_runs import EXAMPLES, NORM, START, TASK, X, experiment, loss_fn, privacy, stream
from support import joint_jobs

import jaxdist as jd
from jaxdist.cli import status
from jaxdist.dp_sgd import ledger, sampling

# The loss of `NOISE` is zero, so that the model is the sum of the noise.
pytestmark = [
    pytest.mark.usefixtures("standard_promotion"),
]
FEDERATED = jd.federated(optax.sgd(1.0), local_steps=2)
# The model is the sum of all noise.
NOISE = jd.tasks.Task(
    lambda key: jnp.zeros(40_000), lambda w, x, key: (0 * w[0], {}), stream((48, 48))
)


def train(folder, task=NOISE, lines=None, resume="auto", **options):
    return joint_jobs.train(
        experiment(task, **{"steps_per_call": 1, **options}), folder, lines, resume
    )


def spent(folder):
    return json.loads((folder / "privacy.json").read_text())


def dying_at(step):
    return [jd.Callback(lambda model, step: joint_jobs.stops(), every=step)]


@pytest.mark.essential
@pytest.mark.slow
def test_data_parallel_workers_add_the_noise_once_and_the_secret_is_in_no_file(
    tmp_path, monkeypatch, capsys
):
    secret, lines = sampling.new_secret(), []
    monkeypatch.setattr(sampling, "new_secret", lambda: secret)
    model = train(tmp_path, lines=lines, algorithm=jd.all_reduce(optax.sgd(1.0)), steps_per_call=4)
    assert model.std() == pytest.approx(
        spent(tmp_path)["mechanisms"][0]["noise_multiplier"] * NORM * 8**0.5 / 16, rel=0.02
    )
    status.run(tmp_path)
    assert "epsilon spent: 2 of 2 at delta 1e-05, by this training alone" in lines
    assert "epsilon spent: 2 of 2 at delta 1e-05" in capsys.readouterr().out
    written = (
        b"".join(x.read_bytes() for x in tmp_path.rglob("*") if x.is_file()) + str(lines).encode()
    )
    assert not any(x in written for x in (secret, secret.hex().encode()))
    with pytest.raises(jd.Refused, match="this experiment has none"):
        train(tmp_path, privacy=None)


@pytest.mark.essential
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:changed after step 8. privacy.epsilon was")
def test_a_ledger_outlasts_a_run_and_more_steps_need_more_epsilon(tmp_path):
    run, counted = tmp_path / "run", partial(privacy, ledger=tmp_path / "a.ledger")
    first = train(run, privacy=counted())
    shutil.rmtree(run)
    with pytest.raises(
        jd.Refused, match=r"has spent epsilon 2 of 2, and the rest covers 0 of 8 steps"
    ):
        train(run, privacy=counted(epsilon=8))
    second = train(run, privacy=counted(total_epsilon=5))
    assert abs(np.corrcoef(first, second)[0, 1]) < 0.03
    with pytest.raises(jd.Refused, match="step 8: the privacy budget is spent"):
        train(run, privacy=counted(), steps=12)
    with pytest.raises(jd.Refused, match="counted in the ledger a.ledger"):
        train(run, privacy=privacy(epsilon=3), steps=12, resume="force")
    train(run, privacy=counted(epsilon=3), steps=12, resume="force")
    assert 2.99 < spent(run)["epsilon"] <= 3 < spent(run)["ledger_epsilon"] < 5


def lose_the_run(root):
    shutil.rmtree(root / "0")
    (root / "0").mkdir()
    shutil.copy(root / "shared" / "joint.json", root / "0")


def site(root, number, sites, budget=(), **options):
    options["privacy"] = privacy(ledger=root / f"{number}.ledger", **dict(budget))
    joint = jd.Joint(root / "shared", site=number, sites=sites, min_sites=1)
    return train(root / str(number), algorithm=FEDERATED, joint=joint, **options)


@pytest.mark.essential
@pytest.mark.slow
def test_a_site_that_loses_its_run_folder_neither_repeats_noise_nor_forgets_steps(tmp_path):
    assert site(tmp_path, 0, 1, callbacks=dying_at(5)) is None
    lose_the_run(tmp_path)
    moved = (file := tmp_path / "0.ledger").rename(tmp_path / "moved")
    with pytest.raises(jd.Refused, match=r"site 0 has sent 4 steps .* counts 0"):
        site(tmp_path, 0, 1)
    moved.replace(file)
    model = site(tmp_path, 0, 1)
    assert [x.steps for x in ledger.read(file).entries.values()] == [4, 4]
    each = spent(tmp_path / "0")["mechanisms"][0]["noise_multiplier"] * NORM / 8
    assert model.std() == pytest.approx(each * (8 / 2) ** 0.5, rel=0.02)


@pytest.mark.slow
def test_a_site_without_budget_sends_nothing_more_and_gets_the_final_model(tmp_path):
    with ledger.lock_ledger(tmp_path / "1.ledger") as file:
        file.write(ledger.Ledger(2.0, 1e-5, {"a": ledger.Entry("earlier", 1, 1.0, 2.8, 2.0, 1)}))
    lines = []
    models = joint_jobs.together(
        lambda: site(tmp_path, 0, 2), lambda: site(tmp_path, 1, 2, lines=lines)
    )
    np.testing.assert_array_equal(*models)
    steps = spent(tmp_path / "1")["steps"]
    assert 0 < steps == 2 * max(joint_jobs.stored(tmp_path / "shared", 1)) < 8
    assert spent(tmp_path / "1")["ledger_epsilon"] <= 2
    assert any("sends nothing more" in line for line in lines)


@pytest.mark.slow
@pytest.mark.parametrize("key", [jax.random.key, jax.random.PRNGKey])
@pytest.mark.essential
def test_a_noisy_optimizer_may_have_any_seed_and_never_repeats_its_noise(tmp_path, key):
    def noisy(seed):
        def update(grads, state, params=None):
            state, now = jax.random.split(state)
            return jax.random.normal(now, grads.shape), state

        return optax.GradientTransformation(lambda params: key(seed), update)

    def start(seed, **options):
        algorithm = jd.diloco(noisy(seed), optax.sgd(1.0), period=2)
        joint = jd.Joint(tmp_path / "shared", site=0, sites=1, wait_for_restart=False)
        return train(tmp_path / "0", algorithm=algorithm, joint=joint, privacy=None, **options)

    start(7, callbacks=dying_at(3))
    lose_the_run(tmp_path)
    start(8, callbacks=dying_at(5))
    assert start(7).var() == pytest.approx(8 / 2, rel=0.04)


def test_an_optimizer_that_expects_the_gradient_of_each_example_is_rejected():
    inner = optax.chain(
        optax.contrib.differentially_private_aggregate(1.0, 1.0, key=0), optax.sgd(1.0)
    )
    for make in (jd.all_reduce, jd.sharded_all_reduce, partial(jd.federated, local_steps=1)):
        with pytest.raises(jd.Refused, match=r"one gradient for each example.*jd.DPSGD"):
            jd.execute(make(inner), loss_fn, workers=2).lower(START, stream().batch(0))


def at_site(**options):
    return {
        "algorithm": FEDERATED,
        "joint": jd.Joint("memory://private", site=0, sites=2, **options),
    }


def test_what_is_not_known_to_be_private_is_rejected_by_name():
    other = partial(dataclasses.replace, TASK.stream)
    for words, options in {
        "gossip": {"algorithm": jd.gossip(optax.sgd(0.1), jd.topology.ring(2))},
        "local_sgd at a site": at_site() | {"algorithm": jd.local_sgd(optax.sgd(0.1), period=2)},
        "share_metrics": at_site(share_metrics=True),
        "round_seconds": at_site(round_seconds=1),
        "for_site": at_site() | {"task": TASK._replace(for_site=print)},
        "exact metrics": {"stop": lambda history, better: False},
        "resident": {"resident": True},
        "personal": {"task": TASK._replace(personal="b")},
        "a Batches, from which": {"task": TASK._replace(stream=joint_jobs.Batches({}))},
        "pool of clients": {"task": TASK._replace(stream=other(visit=lambda step: [step % 2]))},
        "example 1 is in the shards 2 times": {
            "task": TASK._replace(stream=other(shards=[[0, 1], [1]]))
        },
        "96 records": {"privacy": privacy(delta=0.05)},
    }.items():
        with pytest.raises(jd.Refused, match=words):
            experiment(**options)


def centered(params, batch, key):
    return loss_fn(params, jax.tree.map(lambda x: x - x.mean(0, keepdims=True), batch), key)


def cox(w, batch, key):
    score, time, event = batch["x"][:, 0] * w[0], batch["x"][:, 1], batch["x"][:, 2] > 1
    at_risk = jnp.where(time[None] >= time[:, None], score[None], -1e9)
    return (event * (jax.nn.logsumexp(at_risk, 1) - score)).mean(), {}


LATER = {
    "Cox": {"task": NOISE._replace(loss_fn=cox)},
    "affect each other": {"task": TASK._replace(loss_fn=centered)},
    "BatchNorm": {
        "task": jd.tasks.Task(
            lambda key: nnx.BatchNorm(4, rngs=nnx.Rngs(key)),
            lambda m, b, key: (m(b["x"]).sum(), {}),
            stream(),
        )
    },
    "skip_spikes": {"algorithm": jd.all_reduce(jd.skip_spikes(optax.sgd(1.0)))},
    "reads the loss": {"algorithm": jd.all_reduce(optax.polyak_sgd())},
    r"examples\['x'\]\[9\] holds NaN": {
        "task": TASK._replace(
            stream=stream(examples=EXAMPLES | {"x": np.where(X[9, 0] == X, np.nan, X)})
        )
    },
}


@pytest.mark.medium
@pytest.mark.parametrize("words", LATER)
def test_a_model_or_an_optimizer_that_would_change_its_meaning_is_rejected(tmp_path, words):
    with pytest.raises(jd.Refused, match=words):
        train(tmp_path / "run", **LATER[words])
    assert not (tmp_path / "run" / "experiment.json").exists()


@pytest.mark.slow
def test_weights_that_cancel_are_rejected_and_gradients_that_are_not_finite_are_named(tmp_path):
    def loss(w, batch, key):
        weights = abs(batch["y"][:, 0])
        return (weights * batch["x"][:, 0] ** 2).sum() / weights.sum() + 0 * jnp.linalg.norm(w), {}

    task = NOISE._replace(loss_fn=loss)
    with pytest.raises(
        jd.Refused, match="not the mean of those of its records.*allow='split_batch'"
    ):
        train(tmp_path, task, steps=1)
    with pytest.warns(jd.ResultWarning, match="have gradients that are not finite"):
        train(tmp_path, task, steps=1, execution=jd.Execution(allow="split_batch"))


@pytest.mark.medium
def test_packed_documents_are_rejected():
    with pytest.raises(jd.Refused, match="packs documents"):
        experiment(jd.tasks.text(2))


@pytest.mark.slow
@pytest.mark.essential
def test_a_gradient_whose_norm_overflows_gets_a_warning(tmp_path):
    with pytest.warns(jd.ResultWarning, match="not finite"):
        train(
            tmp_path,
            NOISE._replace(loss_fn=lambda w, x, key: (1e20 * w[0], {})),
            lines := [],
            steps=1,
        )
    assert any("have gradients that are not finite" in line for line in lines)


@pytest.mark.parametrize(
    ("options", "is_site", "fix"),
    [
        ({"ledger": None}, False, 'if this is their only training, write ledger="none"$'),
        ({"total_epsilon": 3}, False, "in every training on these data$"),
        ({"ledger": None}, True, "in every training on these data$"),
        ({}, True, "in every training on these data$"),
    ],
)
def test_a_training_has_to_say_where_it_counts(options, is_site, fix, tmp_path):
    fields = {"privacy": privacy(**options)}
    if is_site:
        fields["joint"] = jd.Joint(tmp_path / "shared", site=0, sites=1)
        fields["algorithm"] = jd.federated(optax.sgd(0.1), local_steps=2)
    with pytest.raises(jd.Refused, match=f"only a ledger can count.*{fix}"):
        jd.train(experiment(**fields), tmp_path / "run", verbose=False)


@pytest.mark.medium
def test_the_ledger_that_a_site_had_without_naming_it_still_counts(tmp_path, monkeypatch):
    def train(ledger, folder):
        joint = jd.Joint(tmp_path / "shared", site=0, sites=1)
        algorithm = jd.federated(optax.sgd(0.1), local_steps=2)
        made = experiment(privacy=privacy(ledger=ledger), joint=joint, algorithm=algorithm)
        jd.train(made, tmp_path / folder, verbose=False)

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    digest = hashlib.sha256(bytes(tmp_path / "shared")).hexdigest()[:16]
    (tmp_path / "jaxdist/ledgers").mkdir(parents=True)
    train(tmp_path / f"jaxdist/ledgers/{digest}-site-0.json", "first")
    shutil.rmtree(tmp_path / "shared")
    with pytest.raises(jd.Refused, match="total_epsilon"):
        train(tmp_path / "named.ledger", "second")


@pytest.mark.medium
def test_without_a_ledger_every_text_speaks_only_of_this_training(tmp_path):
    lines = []
    jd.train(experiment(), tmp_path, log=lines.append)
    assert not {"ledger_epsilon", "total_epsilon"} & spent(tmp_path).keys()
    assert any(line.endswith("by this training alone") for line in lines)
    assert "for this training alone" in jd.load_model(tmp_path).privacy
