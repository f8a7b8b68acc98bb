"""Weights, the minimum, pooled metrics, early stopping and the comparison of models, with real runs."""

import dataclasses
import json
import re
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs
from support import joint_jobs
from support.source_tree import ROOT

import jaxdist as jd
from jaxdist.run.sites import model_probe, registration
from jaxdist.sites.folder import overview, shared_folder
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.protocol import records
from jaxdist.storage import paths
from jaxdist.utils import policies

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("standard_promotion")]
TARGETS = np.float32([1, 2, 7, 11])  # of the two workers of each site
HELD_OUT = np.full(30, 1, np.float32), np.full(10, 9, np.float32)
FEDERATED = jd.federated(optax.sgd(0.1), local_steps=2)


def errors(w, y):
    return {"loss": (w - y) ** 2 / 2}


def site(
    root,
    number,
    algorithm=FEDERATED,
    *,
    joint=(),
    task=(),
    lines=None,
    steps=4,
    resume="auto",
    **options,
):
    made = jd.tasks.Task(
        init=lambda key: jnp.zeros(()),
        loss_fn=lambda w, y, key: (errors(w, y)["loss"].mean(), {}),
        stream=jd.data.Stream(TARGETS, [[0], [1], [2], [3]], batch_size=1, seed=0),
        evaluations={"valid": jd.tasks.evaluation.mean(errors, HELD_OUT[number], better="lower")},
    )._replace(**dict(task))
    place = jd.Joint(
        root / "joint",
        site=number,
        sites=2,
        **{"deadline_seconds": 100, "min_sites": 1, **dict(joint)},
    )
    options |= {"steps": steps, "workers": 4, "writers": (), "evaluate_every": 2, "joint": place}
    experiment = jd.Experiment(algorithm=algorithm, task=made, **options)
    return jd.train(
        experiment, root / str(number), resume=resume, log=([] if lines is None else lines).append
    )


def both(function):
    return joint_jobs.together(partial(function, 0), partial(function, 1))


def model_at(step, weights=None):
    return np.average(TARGETS.astype(float), weights=weights) * (1 - 0.9**step)


@pytest.mark.parametrize("how", ["weight", "client_weights", "worker_weights"])
def test_declared_weights_are_applied_in_the_mean_and_shown(tmp_path, how):
    sizes = [45, 45, 5, 5] if how == "weight" else [60, 30, 1, 9]

    def train(number):
        mine = sizes[2 * number :][:2]
        given = {
            "weight": {"joint": {"weight": sum(mine)}},
            "client_weights": {
                "algorithm": jd.federated(optax.sgd(0.1), local_steps=2, client_weights=sizes)
            },
            "worker_weights": {"task": {"worker_weights": mine}},
        }
        return site(tmp_path, number, **given[how]).params

    np.testing.assert_allclose(both(train), model_at(4, sizes), rtol=1e-6)
    assert [x.share for x in overview.read_statuses(tmp_path / "joint", now=0)] == pytest.approx(
        [0.9, 0.1]
    )


@pytest.mark.filterwarnings("ignore:changed after step 12. the stopping criterion")
def test_pooled_metrics_stop_all_sites_and_choose_their_best_model(tmp_path):
    """The pooled examples have the mean 3, which the model passes at step 8."""
    stop = jd.early_stopping("valid/loss", patience=2)
    keep = jd.checkpoint.Keep(1, best="valid/loss")
    train = partial(site, tmp_path, joint={"share_metrics": True}, steps=40, stop=stop, keep=keep)
    for outcome in both(train):
        assert (outcome.step, outcome.finished) == (12, True)
        seen = [x["valid/pooled_loss"] for x in runs.lines(outcome.folder) if "valid/loss" in x]
        pooled = [
            errors(model_at(n), np.concatenate(HELD_OUT))["loss"].mean() for n in range(2, 13, 2)
        ]
        np.testing.assert_allclose(seen, pooled, rtol=1e-5)
        np.testing.assert_allclose(
            jd.load_model(outcome.folder, step="best").params, model_at(8), rtol=1e-6
        )
    assert train(1).step == 12
    longer = partial(
        train, steps=42, resume="force", stop=jd.early_stopping("valid/loss", patience=4)
    )
    assert [x.step for x in both(longer)] == [16, 16]


@pytest.mark.filterwarnings("ignore:this site has another stop=")
@pytest.mark.filterwarnings("ignore:the evaluation 'valid' is not")
@pytest.mark.filterwarnings("ignore:the sites vote on when to stop")
def test_without_shared_metrics_sites_stop_when_all_want_to(tmp_path):
    def train(number):
        def stop(lines, better):
            return bool(lines) and lines[-1]["step"] >= 2 + 4 * number

        joint = {"share_metrics": True, "min_examples": 31}
        return site(tmp_path, number, steps=20, stop=stop, joint=joint, lines=lines)

    lines = []
    assert [(x.step, "valid/pooled_loss" in x.last) for x in both(train)] == [(6, False)] * 2
    assert sum("has another stop=" in line for line in lines) == 1
    assert sum("examples are fewer than min_examples=31" in line for line in lines) == 2


@pytest.mark.parametrize(
    "fault",
    [
        pytest.param("leaves", marks=pytest.mark.essential),
        "has new examples",
        "has no finite metric",
    ],
)
@pytest.mark.filterwarnings("ignore:.*the evaluation")
@pytest.mark.filterwarnings("ignore:the sites vote on when to stop")
def test_the_decisions_follow_the_others_if_a_site_cannot_evaluate_as_before(tmp_path, fault):
    def train(number, steps, deadline=100, target=3, resume="auto"):
        examples = np.full(10, np.nan if number and "finite" in fault else target, np.float32)
        task = {
            "evaluations": {"valid": jd.tasks.evaluation.mean(errors, examples, better="lower")},
            "check": lambda batch: None,
        }
        stop = jd.early_stopping("valid/loss", patience=2)
        keep = jd.checkpoint.Keep(1, best="valid/loss")
        joint = {"share_metrics": True, "deadline_seconds": deadline}
        options = {"joint": joint, "stop": stop, "keep": keep, "resume": resume}
        return site(tmp_path, number, task=task, steps=steps, **options).step

    if fault == "leaves":  # Alone, the model of site 0 keeps moving towards 1.5.
        both(partial(train, steps=2))
        assert train(0, 8, deadline=0) == 8
    elif fault == "has new examples":
        both(partial(train, steps=2, target=1))
        assert both(partial(train, steps=8, target=9, resume="force")) == [8, 8]
    else:
        assert both(partial(train, steps=20)) == [12, 12]
    assert jd.load_model(tmp_path / "0", step="best").step == 8


@pytest.mark.parametrize("steps", [2, 6])
def test_a_site_below_the_minimum_ends_and_its_resumed_round_can_be_the_last(tmp_path, steps):
    train = partial(site, tmp_path, steps=steps, stop=lambda lines, better: bool(lines))
    with pytest.raises(jd.Refused, match="min_sites=2, and site 1 did not come"):
        train(0, joint={"min_sites": 2, "deadline_seconds": 0})
    ends = both(partial(train, joint={"min_sites": 2}))
    np.testing.assert_allclose([x.params for x in ends], model_at(2), rtol=1e-6)
    assert ends[0].last["valid/loss"] == pytest.approx(errors(model_at(2), 1)["loss"], rel=1e-2)


def test_a_site_with_another_outer_step_is_stopped_and_then_takes_over_the_model(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(registration, "digest_formulas", lambda *given, **options: {})
    lines = []
    messages = []

    def train(number):
        algorithm = jd.diloco(optax.sgd(0.1), optax.sgd(0.7, 0.9, nesterov=number == 1), period=2)
        try:
            return site(tmp_path, number, algorithm, steps=2, lines=lines).params
        except jd.Refused as error:
            messages.append(str(error))
            return site(tmp_path, number, algorithm, steps=2).params

    with pytest.warns(jd.ResultWarning, match="takes over the model"):
        np.testing.assert_array_equal(*both(train))
    assert ["gets other parameters from round 1 than site" in x for x in messages] == [True]
    assert sum("formulas of the optimizers are not compared" in line for line in lines) == 2


@pytest.mark.parametrize("has_predict", [True, False])
def test_a_model_that_computes_another_function_is_rejected_unless_that_is_meant(
    tmp_path, has_predict
):
    def train(number, activation, **joint):
        task = {"loss_fn": lambda w, y, key: (((activation(w * y) - 1) ** 2).mean(), {})}
        task |= (
            {"predict": lambda w, y: activation(w * y), "example": TARGETS} if has_predict else {}
        )
        site(
            tmp_path,
            number,
            task=task,
            steps=2,
            joint={"deadline_seconds": 0, **joint},
            lines=lines,
        )

    lines = []
    train(0, jnp.tanh)
    assert not [line for line in lines if "function" in line or "not compared" in line]
    function = "predict" if has_predict else "loss_fn"
    with pytest.raises(jd.Refused, match=f"{function} computes another .* compare_outputs=False"):
        train(1, jnp.exp)
    assert not joint_jobs.stored(tmp_path / "joint", 1)
    train(1, jnp.exp, compare_outputs=False)


def test_a_model_with_large_outputs_is_compared_at_a_few_positions(tmp_path, monkeypatch):
    monkeypatch.setattr(model_probe, "OUTPUT_BYTES", 1000)
    traced_lengths = []
    compile_program = jax.stages.Lowered.compile

    def note_length(lowered, *arguments, **options):
        if "of_state" in lowered.as_text()[:100]:
            traced_lengths.append(jax.tree.leaves(lowered.args_info)[-1].shape[1])
        return compile_program(lowered, *arguments, **options)

    def train(number, activation):
        task = {
            "predict": lambda w, tokens: activation(w * tokens.astype(w.dtype)),
            "example": np.ones((1, 500), np.int32),
        }
        site(tmp_path, number, task=task, steps=2, joint={"deadline_seconds": 0})

    monkeypatch.setattr(jax.stages.Lowered, "compile", note_length)
    train(0, jnp.tanh)
    with pytest.raises(jd.Refused, match="predict computes another function"):
        train(1, jnp.exp)
    assert traced_lengths == [model_probe.POSITIONS] * 2


def test_a_comparison_that_does_not_compile_is_skipped_with_a_warning(tmp_path, monkeypatch):
    compile_program = jax.stages.Lowered.compile

    def reject_probe(lowered, *arguments, **options):
        if "of_state" in lowered.as_text()[:100]:
            raise jax.errors.JaxRuntimeError("INTERNAL: Bad lhs type")
        return compile_program(lowered, *arguments, **options)

    monkeypatch.setattr(jax.stages.Lowered, "compile", reject_probe)
    with pytest.warns(jd.ResultWarning, match="not compared between the sites, .* Bad lhs type"):
        site(tmp_path, 0, steps=2, joint={"deadline_seconds": 0})
    assert jd.checkpoint.steps(tmp_path / "0" / "checkpoints")[-1] == 2


def keys_in(value):
    if isinstance(value, dict):
        return {*value}.union(*map(keys_in, value.values()))
    return set().union(*map(keys_in, value)) if isinstance(value, list) else set()


@pytest.mark.essential
def test_the_security_page_lists_all_that_the_sites_of_a_table_write(tmp_path, monkeypatch):
    """The tables are small, and have labels that look like classes, and an optimizer that holds the loss."""
    files = {}
    losses = []
    root = paths.folder(f"memory://{tmp_path.name}")

    def look(model, step):
        for file in root.glob("jobs/*/lock"):
            files[f"jobs/{file.parent.name}/lock"] = file.read_bytes()

    def train(number):
        table = {"dose": np.arange(12.0 + 6 * number), "days": 770_001 + np.arange(12 + 6 * number)}
        task = jd.tasks.table(table, label="days", test=table, sites=2)
        inner = optax.chain(optax.adam(0.1), optax.contrib.reduce_on_plateau())
        joint = jd.Joint(str(root), site=number, sites=2, share_metrics=True)
        algorithm = jd.diloco(inner, optax.sgd(1.0), period=2)
        made = jd.Experiment(
            algorithm=algorithm, task=task._replace(report=None), steps=2, workers=2, joint=joint
        )
        made = dataclasses.replace(made, writers=(), callbacks=[jd.Callback(look, 1)])
        outcome = jd.train(made, tmp_path / str(number), log=lambda line: None)
        losses.extend(np.float32(x["loss"]).tobytes() for x in runs.lines(outcome.folder))

    monkeypatch.setattr("jaxdist.sites.folder.transport.Transport._remove", lambda *given: None)
    both(train)
    files = {
        str(x).removeprefix(f"{root}/"): x.read_bytes() for x in root.rglob("*") if x.is_file()
    } | files
    assert [x.share for x in overview.read_statuses(root, now=0)] == pytest.approx([0.4, 0.6])
    assert not [x for x in (*losses, b"770003") for data in files.values() if x in data]

    page = (
        (ROOT / "docs/reference/site_reference.md")
        .read_text()
        .partition("## The files that a site writes")[2]
        .partition("\n## ")[0]
    )
    rows = [
        [re.findall("`(.+?)`", cell) for cell in row.split("|")[1:3]] for row in page.splitlines()
    ]
    listed = {name: {*row[1]} for row in rows if row for name in row[0]}
    assert {*listed} == {*shared_folder.ALLOWED}
    assert {*records.Header._fields} <= listed["messages/S/N.head"]
    for name, data in files.items():
        if "/arrays/" in name or not data:
            continue
        value = json.loads(bytes(Shared(root).read(name)) if name.endswith(".head") else data)
        keys = {*value}
        if name.endswith(".head"):
            keys |= {re.search(r"\w+", leaf[0])[0] for leaf in value["leaves"]}
            assert [*value["stamp"]] == [*records.Header._fields]
        elif name.startswith("inputs"):
            keys = keys_in(value) - {"0", "1", "dose", "days"}
        families = policies.NUMBERS, policies.FORMULA, policies.MEANING
        keys = {next((x.strip() for x in families if key.startswith(x)), key) for key in keys}
        assert keys <= listed[shared_folder.classify_file(name)], name
