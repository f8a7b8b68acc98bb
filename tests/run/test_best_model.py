"""One metric chooses the best model for saving, stopping, plateaus and ranking."""

import contextlib
import dataclasses

import jax
import numpy as np
import optax
import pytest
import safetensors.numpy
from cases import sample

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.run.identity.options import as_config
from jaxdist.run.loop.tracker import Tracker
from jaxdist.run.reports import plots
from jaxdist.run.sweeps import halving, sweep

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]

# The workers pull the weight from 0 to their mean of 1, past the optimum of the validation at 0.5.
TARGETS = np.array([0.75, 1.25], np.float32)
BEST = jd.checkpoint.Keep(best="valid/loss")


def measure(w, x):
    return {"loss": (w["w"] - x) ** 2, "score": 2 - (w["w"] - x) ** 2}


def measure_loss(w, x):
    return {"loss": measure(w, x)["loss"]}


def make_experiment(rate=0.05, seed=0, **fields):
    better = {"loss": "lower", "score": "higher"}
    test = jd.tasks.evaluation.mean(measure, np.full(2, 2, np.float32), better=better)
    task = jd.tasks.Task(
        init=lambda key: {"w": np.zeros((), np.float32)},
        loss_fn=lambda w, x: (measure(w, x)["loss"].mean(), {"weight": w["w"]}),
        stream=jd.data.Stream(TARGETS, [[0], [1]], batch_size=1, seed=0),
        evaluations={
            "test": test._replace(every=1000),
            "valid": jd.tasks.evaluation.mean(measure, np.full(2, 0.5, np.float32), better=better),
        },
    )
    defaults = {"algorithm": jd.all_reduce(optax.sgd(rate)), "steps": 24, "keep": BEST}
    return jd.Experiment(
        task=task, workers=2, seed=seed, evaluate_every=2, writers=(), **defaults | fields
    )


@pytest.mark.parametrize(
    "fields",
    [
        {"stop": jd.early_stopping(patience=2)},
        {"stop": jd.early_stopping("valid/score", patience=2), "keep": jd.checkpoint.Keep()},
    ],
)
def test_every_reader_offers_the_best_step_with_its_test_metrics(fields, tmp_path, capsys):
    outcome = jd.train(make_experiment(**fields), tmp_path / "run")
    weight = 1 - 0.9**6
    assert (outcome.step, outcome.best.step) == (10, 6)
    assert outcome.model["w"] == pytest.approx(1 - 0.9**10)
    assert outcome.best.model["w"] == pytest.approx(weight)
    assert outcome.best.metrics["test/loss"] == pytest.approx((2 - weight) ** 2)
    printed = capsys.readouterr()
    assert "has not improved for 2 evaluations\nbest step 6 by valid/" in printed.out
    assert "weight 0.1000, valid/" in printed.err
    assert "consensus" not in printed.out + printed.err

    file = tmp_path / "best.safetensors"
    assert main.main(["export", str(outcome.folder), "--step", "best", "--to", str(file)]) == 0
    assert safetensors.numpy.load_file(file)["w"] == pytest.approx(weight)
    assert main.main(["eval", str(outcome.folder), "--step", "best"]) == 0
    printed = capsys.readouterr().out
    assert f"{(2 - weight) ** 2:.4f}" in printed
    assert "worst" not in printed


def test_a_sweep_ranks_by_the_best_validation_metric_and_not_by_the_test(tmp_path):
    # The lowest rate has the best last value, and the highest the best test loss.
    result = jd.sweep(make_experiment, tmp_path, values={"rate": [0.01, 0.05, 0.3]}, seeds=2)
    summary = result.summary
    assert summary["rate"].tolist() == [0.05, 0.01, 0.3]
    assert summary["best_step"].tolist() == [6, 24, 2]
    assert summary["test/loss"][0] == pytest.approx((1 + 0.9**6) ** 2)
    assert [line.split()[0] for line in result.table.splitlines() if "*" in line] == ["rate=0.05"]
    compared = str(jd.compare(result, verbose=False))
    for table in (result.table, compared):
        assert len(table.splitlines()) == 5
        assert "best step by valid/loss" in table
        assert "worst" not in table
    row = result.results.set_index(["rate", "seed"]).loc[0.05, 0]
    assert row["valid/loss"] == pytest.approx((0.5 - 0.9**24) ** 2, rel=1e-5)
    assert row["best.valid/loss"] == pytest.approx((0.5 - 0.9**6) ** 2, rel=1e-4)


def test_halving_keeps_the_setting_with_the_best_model(tmp_path):
    configs = [as_config(make_experiment(rate)) for rate in (0.02, 0.05)]
    runs = sweep.members(["rate=0.02,0.05"], seeds=0)
    ends = halving.train_all(configs, tmp_path, runs, one_by_one=False, log=print)
    assert list(ends) == ["rate=0.05", "rate=0.02"]


def train_plain_loop():
    """Plateau(patience=2, factor=0.5, cooldown=1, min_scale=0.2) in float64."""
    weight, scale, best, waited, cooldown, rates = 0.0, 1.0, np.inf, 0, 0, []
    for step in range(1, 25):
        rates.append(0.05 * scale)
        weight -= rates[-1] * np.mean(2 * (weight - TARGETS.astype(np.float64)))
        if step % 2 == 0:
            loss = (weight - 0.5) ** 2
            waited = 0 if loss < best or cooldown else waited + 1
            best = min(best, loss)
            cooldown = max(cooldown - 1, 0)
            if waited == 2:
                scale, waited, cooldown = max(scale / 2, 0.2), 0, 1
    return weight, rates


def inject(rate=0.05):
    return optax.inject_hyperparams(optax.sgd)(rate)


PLATEAU = jd.Plateau(patience=2, factor=0.5, cooldown=1, min_scale=0.2)
# With a quadratic loss, the mean of the workers follows the plain loop in all of these.
ALGORITHMS = {
    "all_reduce": lambda: jd.all_reduce(inject()),
    "diloco": lambda: jd.diloco(inject(), inject(1.0), period=2),
    "gossip": lambda: jd.gossip(inject(), jd.topology.ring(2)),
    "sharded": lambda: jd.sharded_all_reduce(inject()),
    "federated": lambda: jd.federated(inject(), inject(1.0), local_steps=2),
}


@pytest.mark.parametrize("name", ALGORITHMS)
def test_a_plateau_lowers_the_rate_of_all_workers_as_a_plain_loop_does(name, tmp_path, caplog):
    keep = jd.checkpoint.Keep(best="valid/score" if name == "gossip" else "valid/loss")
    experiment = make_experiment(algorithm=ALGORITHMS[name](), plateau=PLATEAU, keep=keep)
    with jax.log_compiles():
        outcome = jd.train(experiment, tmp_path)
    weight, rates = train_plain_loop()
    assert len(set(rates)) == 4
    assert outcome.model["w"] == pytest.approx(weight, rel=1e-5)
    if name not in ("diloco", "federated"):
        np.testing.assert_allclose(outcome.history["learning_rate"], rates, rtol=1e-6)
    # Workers that exchanged nothing would have the same mean.
    assert outcome.last["consensus_distance"] < 1e-6
    assert caplog.text.count("Compiling jit(step") == 1


def test_the_evaluation_after_an_odd_last_step_uses_up_no_patience_of_a_plateau(tmp_path):
    for steps in (9, 24):
        algorithm = ALGORITHMS["all_reduce"]()
        experiment = make_experiment(algorithm=algorithm, plateau=PLATEAU, steps=steps)
        outcome = jd.train(experiment, tmp_path, verbose=False)
    np.testing.assert_allclose(outcome.history["learning_rate"], train_plain_loop()[1], rtol=1e-6)


class Killed(BaseException):
    pass


@pytest.mark.slow
@pytest.mark.parametrize("save_every", [pytest.param(5, marks=pytest.mark.essential), 1])
def test_the_best_step_and_the_plateau_survive_a_kill_before_each_save(
    save_every, tmp_path, monkeypatch
):
    save = Tracker.save
    tried = set()

    def die_at_first_attempt(tracker, state, step):
        if step not in tried:
            tried.add(step)
            raise Killed
        save(tracker, state, step)

    monkeypatch.setattr(Tracker, "save", die_at_first_attempt)
    experiment = make_experiment(
        algorithm=ALGORITHMS["all_reduce"](), plateau=PLATEAU, save_every=save_every
    )
    outcome = None
    while outcome is None:
        with contextlib.suppress(Killed):
            outcome = jd.train(experiment, tmp_path, verbose=False)
    assert tried == {2, 4, 6, 24, *range(save_every, 24, save_every)}
    assert outcome.best.step == 6
    np.testing.assert_allclose(outcome.history["learning_rate"], train_plain_loop()[1], rtol=1e-6)


def test_a_plateau_that_cannot_work_is_rejected_before_anything_is_written(tmp_path):
    with pytest.raises(jd.Refused, match="inject_hyperparams"):
        jd.train(make_experiment(plateau=PLATEAU), tmp_path / "run")
    assert not (tmp_path / "run").exists()
    for fields in ({"plateau": PLATEAU}, {"stop": jd.early_stopping(patience=1)}):
        with pytest.raises(jd.Refused, match="has no metric"):
            make_experiment(keep=jd.checkpoint.Keep(), **fields)
    with pytest.raises(jd.Refused, match="cannot be combined with jd.Joint"):
        make_experiment(
            algorithm=ALGORITHMS["diloco"](),
            plateau=PLATEAU,
            joint=jd.Joint("shared", site=0, sites=2),
        )


def test_a_misspelled_metric_is_rejected(tmp_path):
    experiment = make_experiment(steps=2)
    valid = experiment.task.evaluations["valid"]._replace(better="lower")
    task = experiment.task._replace(evaluations={"valid": valid})
    with pytest.raises(jd.Refused, match="no metric valid/los,.* valid/loss"):
        jd.train(
            dataclasses.replace(experiment, task=task, keep=BEST._replace(best="valid/los")),
            tmp_path,
        )


@pytest.mark.slow
def test_a_metric_that_is_named_too_late_gets_a_warning(tmp_path):
    jd.train(make_experiment(steps=2), tmp_path)
    with pytest.warns(jd.ResultWarning, match="without choosing its best model by test/loss"):
        jd.train(make_experiment(steps=2, keep=BEST._replace(best="test/loss")), tmp_path)


@pytest.mark.filterwarnings("ignore:changed after step", "ignore:up to step")
@pytest.mark.parametrize(
    ("change", "best_step"), [("no flags", 6), ("other data", 6), ("other metric", 24)]
)
def test_a_resumed_run_loses_no_checkpoint_that_it_has_kept_on_purpose(change, best_step, tmp_path):
    first = make_experiment(steps=12, save_every=2, keep=BEST._replace(every=8))
    jd.train(first, tmp_path)
    valid = jd.tasks.evaluation.mean(measure_loss, np.full(2, 0.25, np.float32), better="lower")
    fields = {
        "no flags": {"keep": jd.checkpoint.Keep()},
        "other data": {"task": first.task._replace(evaluations={"valid": valid})},
        "other metric": {"keep": BEST._replace(best="test/loss")},
    }
    outcome = jd.train(
        dataclasses.replace(first, steps=24, **fields[change]), tmp_path, resume="force"
    )
    assert {6, 8} < set(jd.checkpoint.steps(tmp_path / "checkpoints"))
    assert outcome.best.step == best_step == jd.load_results(outcome)["best_step"][0]
    if change == "other data":
        assert not {"valid/score", "test/loss"} & outcome.best.metrics.keys()
        assert outcome.best.metrics["valid/loss"] == pytest.approx((0.75 - 0.9**6) ** 2, rel=1e-5)


@pytest.mark.filterwarnings("ignore:changed after step")
@pytest.mark.parametrize(
    ("steps", "target", "best_step"), [(2, 0.5, 2), (6, 0.5, 6), (12, 0.25, 6), (12, 5.0, 12)]
)
def test_a_last_step_whose_evaluation_had_failed_competes_for_the_best(
    steps, target, best_step, tmp_path, monkeypatch
):
    evaluate = Tracker.evaluate

    def fail_at_the_end(tracker, state, step, names):
        if step == steps:
            raise KeyError("a bad example")
        evaluate(tracker, state, step, names)

    experiment = make_experiment(steps=steps)
    with monkeypatch.context() as patch:
        patch.setattr(Tracker, "evaluate", fail_at_the_end)
        with pytest.raises(KeyError):
            jd.train(experiment, tmp_path)

    evaluations = experiment.task.evaluations
    evaluations["valid"] = jd.tasks.evaluation.mean(
        measure, np.full(2, target, np.float32), better=evaluations["valid"].better
    )
    best = jd.train(experiment, tmp_path).best
    assert best.step == best_step
    assert best.metrics["valid/loss"] == pytest.approx((1 - 0.9**best_step - target) ** 2, rel=1e-4)


@pytest.mark.slow
@pytest.mark.essential
def test_a_new_initial_rate_keeps_the_reductions_so_far(tmp_path):
    jd.train(make_experiment(algorithm=jd.all_reduce(inject()), plateau=PLATEAU), tmp_path)
    slower = make_experiment(algorithm=jd.all_reduce(inject(0.02)), plateau=PLATEAU, steps=26)
    with pytest.warns(jd.ResultWarning, match="learning_rate was 0.05 and is 0.02"):
        outcome = jd.train(slower, tmp_path, resume="force")
    assert outcome.last["learning_rate"] == pytest.approx(0.2 * 0.02)


@pytest.mark.slow
def test_a_new_run_starts_from_the_best_step(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    jd.train(make_experiment(), "first")
    source = (
        f"from {__name__} import make_experiment\ndef experiment(): return make_experiment(steps=1)"
    )
    (tmp_path / "next.py").write_text(source)
    assert main.main(["train", "next.py", "--init-from", "first", "--init-from-step", "best"]) == 0
    assert jd.load_model("runs/next").params["w"] == pytest.approx(1 - 0.9**7)
    assert (
        main.main(["train", "next.py", "--init-from", "./first", "--init-from-step", "best"]) == 0
    )
    assert main.main(["train", "next.py", "--init-from", "first"]) == 2
    assert main.main(["train", "next.py", "--init-from", "other", "--init-from-step", "best"]) == 2


OTHER_ALGORITHMS = {
    "downpour": lambda inner: jd.downpour(inner, clock=jd.clock.constant(2)),
    "sign_majority": jd.sign_majority,
    "local_sgd": lambda inner: jd.local_sgd(inner, period=3),
    "accumulating": lambda inner: jd.all_reduce(
        optax.MultiSteps(inner, 2).gradient_transformation()
    ),
    "chained": lambda inner: jd.all_reduce(
        optax.chain(inner, optax.scale_by_schedule(lambda t: 1.0))
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", OTHER_ALGORITHMS)
def test_a_plateau_with_a_tiny_factor_halts_any_algorithm(name, tmp_path):
    plateau = jd.Plateau(patience=2, factor=1e-9, min_delta=100)
    experiment = make_experiment(algorithm=OTHER_ALGORITHMS[name](inject()), plateau=plateau)
    losses = jd.train(experiment, tmp_path).history.set_index("step")["valid/loss"]
    assert losses[24] == losses[8] != losses[2]


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:changed after step")
@pytest.mark.parametrize(("target", "last_step"), sample([(0.5, 12), (5.0, 24)]))
def test_early_stopping_compares_only_scores_of_the_present_evaluation(target, last_step, tmp_path):
    first = make_experiment(steps=8, stop=jd.early_stopping(patience=3))
    jd.train(first, tmp_path)
    valid = jd.tasks.evaluation.mean(measure, np.full(4, target, np.float32), better="lower")
    task = first.task._replace(evaluations={"valid": valid})
    for _ in range(2):
        longer = dataclasses.replace(first, steps=24, task=task)
        assert jd.train(longer, tmp_path, resume="force").step == last_step


@pytest.mark.slow
def test_a_sweep_continues_with_more_patience(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "study.py").write_text(
        f"from {__name__} import jd, make_experiment\n"
        "def experiment(*, seed: int = 0, patience: int = 1):\n"
        "    return make_experiment(stop=jd.early_stopping(patience=patience))"
    )
    for patience, step in (("1", 8), ("3", 12), ("3", 12)):
        assert main.main(["sweep", "study.py", "--seeds", "1", "--patience", patience]) == 0
        assert jd.load_model("runs/study_sweep/seed=0").step == step


@pytest.mark.parametrize("later_interval", [None, pytest.param(5, marks=pytest.mark.slow)])
def test_no_later_start_removes_a_checkpoint_that_an_interval_has_kept(later_interval, tmp_path):
    for steps, every in [(4, None), (7, 4), (12, later_interval), (19, None)]:
        keep = jd.checkpoint.Keep(newest=1, every=every)
        jd.train(make_experiment(steps=steps, keep=keep, save_every=1), tmp_path, verbose=False)
    assert jd.checkpoint.steps(tmp_path / "checkpoints") == (
        [4, 7, 10, 12, 19] if later_interval else [4, 7, 12, 19]
    )


def test_the_plot_marks_the_best_step_and_the_lowered_rates(tmp_path, monkeypatch):
    figures = []
    monkeypatch.setattr(
        plots.Figure, "savefig", lambda figure, *args, **options: figures.append(figure)
    )
    for steps in (12, 16):
        plateau = jd.Plateau(patience=2, factor=0.5)
        experiment = make_experiment(
            algorithm=jd.all_reduce(inject()), plateau=plateau, steps=steps
        )
        jd.train(experiment, tmp_path)

    loss, *metrics = figures[-1].axes
    assert [x.get_text() for x in loss.get_legend().texts] == [
        "learning rate lowered",
        "best step 6",
    ]
    for axes in (loss, *metrics):
        assert [line.get_xdata()[0] for line in axes.lines[-3:]] == [10, 14, 6]
    # The workers hold the same model.
    assert {x.get_text() for axes in metrics for x in axes.get_legend().texts} == {"test", "valid"}
