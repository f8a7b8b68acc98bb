"""Changes that people make between two starts, beyond a single field or option."""

import dataclasses
import json
import re
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from support.second_runs import X, killed_at_first_save, make_experiment, make_task, squared_error

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.jaxprs import digests
from jaxdist.run.record import run_folder
from jaxdist.storage import run_files

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]

CONFIG = """
import jax, jax.numpy as jnp, numpy as np, optax, jaxdist as jd

class Ones:
    workers = 1
    def __init__(self, later): self.later = later
    def batch(self, step): return np.full((1, 4), self.later if step else 1, np.float32)

@jax.custom_jvp
def identity(x): return x
identity.defjvp(lambda x, dx: (x[0], dx[0]))

def experiment(
    *, epochs: int = 1, parts: int = 1, rate: float = 0.1, later: float = 1.0, recompute: bool = False,
    decay: bool = False, save_every: int = 2,
):
    def loss_fn(w, x, key):
        layer = lambda y, _: (jnp.sin(identity(y)), None)
        y, _ = jax.lax.scan(jax.checkpoint(layer) if recompute else layer, w * x, length=2)
        return jnp.mean((y - 0.5) ** 2), {}

    schedule = optax.linear_schedule(rate, 0, 4 * epochs) if decay else rate
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(schedule)),
        task=jd.tasks.Task(init=lambda key: jnp.zeros(()), loss_fn=loss_fn, stream=Ones(later)),
        steps=4 * epochs, workers=1, save_every=save_every, writers=(),
        execution=jd.Execution(accumulate=parts),
    )
"""


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("config.py").write_text(CONFIG)


def train(options="", folder="run"):
    return main.main(["train", "config.py", "--workdir", folder, *options.split()])


def as_of_release_0_4():
    file = Path("run", run_folder.RECORD)
    record = json.loads(file.read_text())
    del record["fields"]
    for part in ("hyperparameters", "initial_state", "forward", "remat"):
        del record["fingerprint"][part]
    record["fingerprint"]["versions"]["jaxdist"] = "0.4.0"
    file.write_text(json.dumps(record))


@pytest.mark.slow
def test_options_are_judged_by_their_effect_and_not_by_their_names():
    with killed_at_first_save():
        train()
    assert train("--epochs 2 --parts 2 --recompute") == 0
    assert train("--epochs 2", "uninterrupted") == 0
    np.testing.assert_allclose(
        *(jd.load_model(x).params for x in ("run", "uninterrupted")), rtol=1e-6
    )
    (adjustment,) = run_folder.read_record(Path("run"))["adjustments"]
    assert adjustment["step"] == 2
    assert "--parts was 1 and is 2" in adjustment["changed"]
    assert main.main(["eval", "run"]) == 0  # The new options are signed.


@pytest.mark.slow
def test_more_epochs_under_a_schedule_need_force_and_hide_no_other_change(capsys):
    assert train("--decay") == 0
    assert train("--decay --epochs 2 --rate 0.2") == 2
    assert "--rate was 0.1 and is 0.2" in capsys.readouterr().err
    assert train("--decay --epochs 2") == 2
    assert re.search("schedule .* would jump.* --resume force", capsys.readouterr().err)
    with pytest.warns(
        jd.ResultWarning, match="after step 4: .*the training step .*steps was 4 and is 8"
    ):
        assert train("--decay --epochs 2 --resume force") == 0


def test_an_option_without_a_visible_effect_is_not_taken_for_harmless(capsys):
    with killed_at_first_save():
        train()
    assert train("--later 2") == 2
    with pytest.warns(jd.ResultWarning, match=r"--later was 1\.0 and is 2\.0"):
        assert train("--later 2 --resume force") == 0
    assert train("--later 3 --save-every 1") == 2
    assert (
        "finished run of another experiment (--later was 2.0 and is 3.0" in capsys.readouterr().err
    )


@pytest.mark.slow
def test_an_unfinished_run_takes_fewer_steps_and_a_finished_one_does_not(capsys):
    with killed_at_first_save():
        train("--epochs 1000")
    assert train("--epochs 2") == 0
    assert jd.load_model("run").step == 8
    assert train("--epochs 1") == 2
    assert "holds a longer run" in capsys.readouterr().err


def test_a_run_that_has_diverged_before_saving_gives_way():
    assert train("--later inf") == 1
    assert train() == 0
    assert run_files.DIVERGED not in run_folder.read_record(Path("run"))


def test_a_run_of_an_earlier_release_takes_harmless_changes_and_no_others():
    with killed_at_first_save():
        train()
    as_of_release_0_4()
    assert train("--rate 0.2") == 2
    assert train("--save-every 1 --epochs 2") == 0


def inject(rate, **fields):
    task = make_task(loss_fn=lambda w, x, key: (-w.sum(), {}))._replace(
        init=lambda key: jnp.zeros(2)
    )
    algorithm = jd.local_sgd(optax.inject_hyperparams(optax.sgd)(rate), period=2)
    return make_experiment(task=task, algorithm=algorithm, **fields)


@pytest.mark.parametrize("is_old", [False, True])
def test_a_new_injected_rate_applies_even_after_a_kill(is_old):
    jd.train(inject(1.0), "run")
    if is_old:
        as_of_release_0_4()
        jd.train(inject(1.0), "run")  # This is the upgrade step of the changelog.
    change = r"learning_rate was 1 and is 0\.25"
    with pytest.raises(jd.Refused, match=change):
        jd.train(inject(0.25), "run")
    with pytest.warns(jd.ResultWarning, match=change), killed_at_first_save(has_saved=False):
        jd.train(inject(0.25, steps=12), "run", resume="force")
    assert jd.train(inject(0.25, steps=12), "run").model.tolist() == [8 + 4 * 0.25] * 2


@pytest.mark.slow
def test_a_sweep_does_not_take_two_injected_rates_for_seeds():
    jd.sweep(lambda seed: inject(1.0, seed=seed), "sweep", seeds=1)
    with pytest.raises(jd.Refused, match="learning_rate was 1 and is 2"):
        jd.sweep(lambda seed: inject(2.0, seed=seed), "sweep", seeds=2)


@pytest.mark.slow
def test_the_initial_state_of_an_optimizer_is_compared():
    jd.train(make_experiment(optax.adagrad(0.1, 0.1)), "run")
    with pytest.raises(jd.Refused, match="the initial state of the optimizer"):
        jd.train(make_experiment(optax.adagrad(0.1, 0.5)), "run")


def test_a_finished_private_run_of_an_earlier_release_keeps_its_epsilon():
    def private(epsilon):
        return make_experiment(
            privacy=jd.DPSGD(epsilon=epsilon, delta=1e-5, clip_norm=1, ledger="none")
        )

    jd.train(private(2), "run")
    with pytest.raises(jd.Refused, match="budget is spent"):
        jd.train(dataclasses.replace(private(2), steps=12), "run")
    assert run_folder.read_record(Path("run"))["steps"] == 8
    as_of_release_0_4()
    with pytest.raises(jd.Refused, match=r"epsilon was 2\.0 and is 1\.0"):
        jd.train(private(1), "run")


@pytest.mark.slow
def test_accumulation_is_a_change_for_a_loss_that_draws_random_numbers():
    task = make_task(
        loss_fn=lambda w, x, key: squared_error(w, x + jax.random.normal(key, x.shape), key)
    )
    jd.train(make_experiment(task=task), "run")
    with pytest.raises(jd.Refused, match="accumulate was 1 and is 2, and the loss draws"):
        jd.train(make_experiment(task=task, execution=jd.Execution(accumulate=2)), "run")


def test_a_run_that_has_stopped_early_is_finished_and_depends_on_its_evaluations():
    stop = jd.early_stopping("test/error", patience=1, min_delta=100)
    assert jd.train(make_experiment(stop=stop, steps=40), "run").step == 8
    with pytest.raises(jd.Refused, match="evaluate_every was 4 and is 2"):
        jd.train(make_experiment(stop=stop, steps=40, evaluate_every=2), "run")


@pytest.mark.slow
def test_later_batches_of_a_loader_are_compared_or_named_as_uncompared(monkeypatch):
    def with_batches(count, seed=0):
        batches = [np.full((4, 2), index / 8, np.float32) for index in range(count)]
        stream = jd.data.from_iterable(lambda epoch: batches, workers=2)
        return make_experiment(task=make_task()._replace(stream=stream), seed=seed)

    assert jd.train(with_batches(3), "run") == jd.train(with_batches(3), "run")
    with pytest.raises(jd.Refused, match="the training data of step 4"):
        jd.train(with_batches(5), "run")
    jd.sweep(lambda seed: with_batches(3, seed), "sweep", seeds=2)
    with pytest.raises(jd.Refused, match="the training data of step 4"):
        jd.sweep(lambda seed: with_batches(5, seed), "sweep", seeds=2)
    monkeypatch.setattr("jaxdist.run.identity.batch_digests.MAX_REPLAY_SECONDS", 0)
    lines = []
    jd.train(with_batches(5), "run", log=lines.append)
    assert any("compared only up to step 1 of 8" in line for line in lines)
    with pytest.raises(jd.Refused, match="the training data of step 4"):
        jd.train(dataclasses.replace(with_batches(5), steps=12), "run")


def test_a_resumed_run_remembers_the_batches_from_before_the_kill():
    def with_batches(values):
        batches = [np.full((4, 2), value / 8, np.float32) for value in values]
        stream = jd.data.from_iterable(lambda epoch: batches, workers=2)
        return make_experiment(task=make_task()._replace(stream=stream))

    with killed_at_first_save():
        jd.train(with_batches([0, 1, 2]), "run")
    jd.train(with_batches([0, 1, 2]), "run")
    with pytest.raises(jd.Refused, match="the training data of step 3"):
        jd.train(with_batches([0, 1, 7]), "run")


def test_another_spelling_of_a_path_is_no_change(tmp_path):
    Path("config.py").write_text(CONFIG.replace("*, epochs", "*, file: tuple[str, ...], epochs"))
    assert train("--file config.py") == 0
    assert train(f"--file {tmp_path}/./config.py") == 0
    assert train("--file other.py") == 2


def with_test_loader(count, fails=False, later=1):
    class Loader:
        def __len__(self):
            return count

        def __iter__(self):
            for index in range(count):
                yield np.full((2, 2), later if index else 1, np.float32)
                if fails:
                    raise OSError("truncated image")

    return make_experiment(task=make_task(test=Loader()), save_every=100)


@pytest.mark.slow
@pytest.mark.essential
def test_another_test_loader_does_not_get_the_old_metrics():
    jd.train(with_test_loader(3), "run")
    with pytest.raises(jd.Refused, match="the data of the evaluations"):
        jd.train(with_test_loader(2), "run")
    old = jd.train(with_test_loader(3), "run").last["test/error"]
    new = jd.train(with_test_loader(3, later=2), "run").last["test/error"]
    assert new != old
    assert new == pytest.approx(jd.train(with_test_loader(3, later=2), "fresh").last["test/error"])


@pytest.mark.slow
def test_a_bad_test_example_costs_no_training():
    with pytest.raises(OSError, match="truncated image"):
        jd.train(with_test_loader(3, fails=True), "run")
    assert jd.load_model("run", step="newest").step == 4
    assert jd.train(with_test_loader(3), "run").last["step"] == 8


@pytest.mark.slow
def test_a_failed_last_evaluation_is_made_up_for_and_its_settings_are_compared():
    settings = {}
    test = jd.tasks.Evaluation(
        jd.tasks.evaluation.batched(np.ones(2, np.float32)),
        lambda w, x, key: x.sum(),
        lambda total: {"scaled": total * settings["scale"]},
    )
    experiment = make_experiment(task=make_task()._replace(evaluations={"test": test}), steps=2)
    with pytest.raises(KeyError):
        jd.train(experiment, "run")
    settings["scale"] = 3
    with pytest.warns(jd.ResultWarning, match="the evaluations"):
        assert jd.train(experiment, "run").last["test/scaled"] == 6
    settings["scale"] = 4
    with pytest.raises(jd.Refused, match="the evaluations"):
        jd.train(experiment, "run")


def with_parts(loss_fn, accumulate, **fields):
    execution = jd.Execution(accumulate=accumulate)
    return make_experiment(task=make_task(loss_fn=loss_fn), execution=execution, **fields)


@pytest.mark.parametrize(
    "loss_fn",
    [
        lambda w, x: jnp.average(x @ w + 1, weights=abs(x[:, 0])),
        lambda w, x: jnp.square(x @ w - 1).sum() / 64,
    ],
    ids=["weighted", "sum"],
)
def test_accumulation_is_no_change_of_a_loss_that_stays_exact(loss_fn):
    jd.train(with_parts(loss_fn, 1, steps=2), "run")
    resumed = jd.train(with_parts(loss_fn, 2, steps=4), "run")
    straight = jd.train(with_parts(loss_fn, 1, steps=4), "straight")
    np.testing.assert_allclose(resumed.model, straight.model, rtol=1e-5)


def test_accumulation_is_a_change_of_batch_statistics():
    def loss_fn(w, x):
        features = x + w[None]
        return jnp.square(jax.nn.standardize(features, 0) @ w - 1).mean()

    jd.train(with_parts(loss_fn, 1), "run")
    with pytest.raises(jd.Refused, match="the batch statistics"):
        jd.train(with_parts(loss_fn, 2), "run")


def test_a_contrastive_run_continues_with_other_microbatches():
    def contrastive(w, x):
        return jax.nn.logsumexp((x + w[None]) @ x.T, 1).mean()

    jd.train(with_parts(contrastive, 2, steps=2), "run")
    resumed = jd.train(with_parts(contrastive, 1, steps=4), "run")
    alone = jd.train(with_parts(contrastive, 1, steps=4), "alone")
    np.testing.assert_allclose(resumed.params, alone.params, rtol=1e-5)


def with_stream(examples=X, **options):
    stream = jd.data.Stream(examples, jd.data.split.iid(64, 2, seed=0), **options)
    return make_experiment(task=make_task()._replace(stream=stream))


def with_activation(function):
    return make_experiment(task=make_task(loss_fn=lambda w, x, key: (function(x @ w).mean(), {})))


def with_noise(is_noisy):
    def loss_fn(w, x, key):
        return squared_error(w, x * jax.random.bernoulli(key) if is_noisy else x, key)

    return make_experiment(task=make_task(loss_fn=loss_fn))


def with_period(period):
    return make_experiment(algorithm=jd.local_sgd(optax.sgd(0.1), period=period))


@pytest.mark.parametrize(
    ("make", "old", "new", "words"),
    [
        # Adam has 0.001 among its own constants.
        (lambda rate: make_experiment(optax.adam(rate)), 0.01, 0.001, "(0.01 then, 0.001 now)"),
        (with_period, 4, 2, "the period was 4 and is 2"),
        (with_activation, jnp.sin, jnp.tanh, "(sin then, tanh now)"),
        (with_noise, False, True, "as for dropout, only now"),
        (lambda size: with_stream(batch_size=size, seed=0), 4, 8, "a worker was 4 and is 8"),
    ],
    ids=["rate", "period", "activation", "dropout", "batch size"],
)
def test_the_error_has_the_old_and_the_new_value(make, old, new, words):
    jd.train(make(old), "run", verbose=False)
    with pytest.raises(jd.Refused) as error:
        jd.train(make(new), "run", verbose=False)
    assert words in str(error.value)


@pytest.mark.slow
def test_one_edited_example_of_a_large_array_is_noticed_or_else_the_log_says_so(monkeypatch):
    monkeypatch.setattr(digests, "WHOLE_BYTES", 8)
    monkeypatch.setattr(digests, "BLOCKS", 2)
    experiment = with_stream(batch_size=4, seed=0)
    first_batch = experiment.task.stream.batch(0)
    edited = X.copy()
    edited[next(row for row in range(20, 40) if X[row, 0] not in first_batch)] += 1
    jd.train(experiment, "run", verbose=False)
    with pytest.raises(jd.Refused, match="the training data"):
        jd.train(with_stream(edited, batch_size=4, seed=0), "run", verbose=False)

    monkeypatch.setattr(digests, "WHOLE_EXAMPLES_BYTES", 100)
    jd.train(experiment, "larger", verbose=False)
    lines = []
    jd.train(with_stream(edited, batch_size=4, seed=0), "larger", log=lines.append)
    assert any("only a sample of these large training data" in line for line in lines)


@pytest.mark.slow
def test_a_finished_run_says_that_large_evaluation_data_are_only_sampled(monkeypatch):
    monkeypatch.setattr(digests, "WHOLE_BYTES", X.nbytes)
    monkeypatch.setattr(digests, "WHOLE_EXAMPLES_BYTES", X.nbytes)
    large = jd.tasks.evaluation.mean(lambda w, x: {"output": x[:, 0]}, np.concatenate([X, X]))
    experiment = make_experiment(task=make_task()._replace(evaluations={"large": large}))
    jd.train(experiment, "run", verbose=False)
    lines = []
    jd.train(experiment, "run", log=lines.append)
    assert any("only a sample of these large evaluation data" in line for line in lines)


@pytest.mark.slow
def test_a_harmless_option_does_not_keep_a_new_run_from_the_whole_state(capsys):
    config = CONFIG.replace("epochs: int = 1", "steps: int = 4").replace("4 * epochs", "steps")
    Path("config.py").write_text(config)
    assert train() == 0
    assert train("--init-from run --save-every 3 --steps 8", folder="second") == 0
    assert "copied the whole state" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("is_finished", [False, True])
def test_another_metric_of_the_loss_is_harmless_and_another_loss_beside_it_is_not(is_finished):
    def with_metric(scale):
        def loss_fn(w, x, key):
            loss, _ = squared_error(w, x, key)
            return (loss if scale == 1 else scale * loss), {"twice": 2 * loss}

        return make_experiment(task=make_task(loss_fn=loss_fn))

    expected = jd.train(make_experiment(), "whole", verbose=False).params
    if not is_finished:
        with killed_at_first_save():
            jd.train(make_experiment(), "run", verbose=False)
    folder = "whole" if is_finished else "run"
    outcome = jd.train(with_metric(1), folder, verbose=False)
    np.testing.assert_allclose(outcome.params, expected, rtol=1e-6)
    with pytest.raises(jd.Refused, match="the training step"):
        jd.train(with_metric(3), folder, verbose=False)


@pytest.mark.slow
@pytest.mark.essential
def test_a_finished_run_takes_another_batch_size_of_its_evaluation_but_no_other_examples():
    def with_test(examples, batch_size):
        def measure(w, x):
            return {"error": (x @ w) ** 2}

        test = jd.tasks.evaluation.mean(measure, examples, batch_size=batch_size)
        return make_experiment(task=make_task()._replace(evaluations={"test": test}))

    first = jd.train(with_test(X[:12] + 1, 4), "run", verbose=False)
    for _ in range(2):
        assert jd.train(with_test(X[:12] + 1, 6), "run", verbose=False).last == first.last
    with pytest.raises(jd.Refused, match="finished run of another experiment .*evaluations"):
        jd.train(with_test(X[:12] + 2, 6), "run", verbose=False)
