"""Successive halving keeps the better half of the settings, and goes on where it was interrupted."""

import contextlib
import shutil

import numpy as np
import pytest
import runs

from jaxdist.checkpoint import step_folders
from jaxdist.cli import main
from jaxdist.errors import Refused
from jaxdist.run.sweeps import halving, sweep, train_together

# One worker moves a number to 0 at a rate, so after t steps it is (1 - rate)^t: a higher rate is better. The
# seed 1 starts from 3 in place of 1.
CONFIG = '''"""One worker moves a number to 0."""

import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd


def experiment(
    *, rate: float = 0.1, steps: int = 16, every: int = 2, seed: int = 0, patience: int = 0
) -> jd.Experiment:
    """Moves a number to 0."""
    x = np.zeros((4, 1), np.float32)

    def distance(params, batch):
        return {"distance": jnp.abs(params + 0 * batch[:, 0]), "size": 0 * batch[:, 0]}

    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(rate)),
        task=jd.tasks.Task(
            init=lambda key: jnp.full((), 1.0 + 2.0 * seed),
            loss_fn=lambda params, batch, key: (0.5 * params**2 + 0 * batch.sum(), {}),
            stream=jd.data.Stream(x, [np.arange(4)], batch_size=4, seed=0),
            evaluations={
                "test": jd.tasks.evaluation.mean(distance, x, better={"distance": "lower"}),
            },
        ),
        steps=steps,
        workers=1,
        evaluate_every=every,
        save_every=8,
        writers=(),
        stop=jd.early_stopping("test/distance", patience=patience) if patience else None,
    )
'''
RATES = ["rate=0.01,0.4,0.1,0.2"]


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    path = tmp_path_factory.mktemp("config") / "halves.py"
    path.write_text(CONFIG)
    return str(path)


@pytest.fixture(scope="module")
def whole(config, tmp_path_factory):
    """A sweep that was not interrupted: its folder, its ends and its messages."""
    folder = tmp_path_factory.mktemp("whole")
    return folder, *run_all(config, folder)


def run_all(config, folder, values=RATES, *, seeds=0, arguments=(), **more):
    """Runs the sweep; returns the ends of all settings and the messages."""
    messages = []
    chosen = sweep.members(values, seeds)
    ends = halving.run_all(config, arguments, folder, chosen, log=messages.append, **more)
    return ends, messages


def last_steps(folder):
    return {path.name: runs.lines(path)[-1]["step"] for path in sorted(folder.iterdir())}


@pytest.mark.slow
def test_the_better_half_continues_with_twice_the_steps(whole):
    folder, ends, messages = whole
    assert {name: end.step for name, end in ends.items()} == {
        "rate=0.4": 16, "rate=0.2": 8, "rate=0.1": 4, "rate=0.01": 4,
    }  # fmt: skip
    assert [*ends] == ["rate=0.4", "rate=0.2", "rate=0.1", "rate=0.01"]
    assert last_steps(folder) == {name: end.step for name, end in sorted(ends.items())}
    assert ends["rate=0.4"].reason == "all steps"
    assert ends["rate=0.1"].reason == (
        f"test/distance {0.9**4:.4f}, the better half has at most {0.8**4:.4f}"
    )
    assert sum("trained together" in line for line in messages) == 2
    # Each stopped run is saved where it ended, and can be resumed.
    assert step_folders.latest(folder / "rate=0.1" / "checkpoints") == 4


@pytest.mark.slow
def test_settings_that_ended_can_be_trained_to_the_end(config, whole, tmp_path):
    shutil.copytree(whole[0], tmp_path, dirs_exist_ok=True)
    chosen, messages = sweep.members(RATES, 0), []
    assert sweep.run_all(config, [], tmp_path, chosen, log=messages.append)
    assert not [line for line in messages if "fresh run" in line]
    for run in chosen:
        rate = float(run.name.partition("=")[2])
        losses = [line["loss"] for line in runs.lines(tmp_path / run.name)]
        wanted = [0.5 * (1 - rate) ** (2 * step) for step in range(16)]
        np.testing.assert_allclose(losses, wanted, rtol=1e-4)


def test_the_same_command_repeats_nothing(config, whole):
    ends, messages = run_all(config, whole[0])
    assert ends == whole[1]
    assert all(line.startswith(("reading ", "comparing ", "halving:")) for line in messages)


@pytest.mark.slow
@pytest.mark.parametrize("calls", [2, 6])
def test_an_interrupted_sweep_resumes_where_it_was(config, whole, tmp_path, monkeypatch, calls):
    with monkeypatch.context() as patch:
        answers = iter([False] * calls)
        asked = contextlib.nullcontext(lambda: next(answers, True))
        patch.setattr(train_together.signals, "stop_requested", lambda log: asked)
        ends, _ = run_all(config, tmp_path / "cut")
    assert ends is None
    ends, messages = run_all(config, tmp_path / "cut")
    assert ends == whole[1]
    assert not [line for line in messages if "fresh run" in line]
    assert last_steps(tmp_path / "cut") == last_steps(whole[0])


@pytest.mark.slow
def test_a_kill_between_two_comparisons_changes_nothing(config, whole, tmp_path, monkeypatch):
    train_all, trained = sweep.train_all, []

    def killed(configs, *given, **named):
        if trained:
            raise KeyboardInterrupt
        trained.append(len(configs))
        return train_all(configs, *given, **named)

    with monkeypatch.context() as patch:
        patch.setattr(sweep, "train_all", killed)
        with pytest.raises(KeyboardInterrupt):
            run_all(config, tmp_path / "cut")
    assert {*last_steps(tmp_path / "cut").values()} == {4}
    ends, messages = run_all(config, tmp_path / "cut")
    assert ends == whole[1]
    assert sum("resuming: step 4" in line for line in messages) == 2


@pytest.mark.slow
def test_a_setting_is_judged_by_the_mean_over_its_seeds(config, tmp_path):
    # Seed 1 starts at a distance of 3, so the worse rate is ahead with seed 0 only.
    ends, _ = run_all(config, tmp_path / "all", ["rate=0.1,0.2"], seeds=2)
    assert [*ends] == ["rate=0.2", "rate=0.1"]
    assert ends["rate=0.1"].reason == (
        f"test/distance {2 * 0.9**8:.4f}, the better half has at most {2 * 0.8**8:.4f}"
    )


@pytest.mark.slow
def test_a_setting_that_diverges_ends_although_few_are_left(config, tmp_path):
    ends, _ = run_all(config, tmp_path / "all", ["rate=1e30,0.1,1e35"])
    assert next(iter(ends)) == "rate=0.1"
    assert ends["rate=0.1"].step == 16
    assert {ends[name].reason for name in ("rate=1e30", "rate=1e35")} == {"no finite test/distance"}


@pytest.mark.medium
def test_the_command_shows_where_and_why_each_setting_ended(config, tmp_path, capsys):
    words = ["sweep", config, "--set", "rate=0.1,0.2", "--halving", "--steps", "4"]
    assert main.main([*words, "--workdir", str(tmp_path / "all")]) == 0
    head, first, second, _, folder = capsys.readouterr().out.splitlines()[-5:]
    assert head.split()[-4:] == ["ended", "at", "step", "because"]
    assert first.startswith("rate=0.2")
    assert first.endswith("4              all steps")
    assert second.startswith("rate=0.1")
    assert "the better half has at most 0.6400" in second
    assert str(tmp_path / "all") in folder


@pytest.mark.parametrize(
    ("values", "arguments", "metric", "message"),
    [
        (["rate=0.1"], [], None, "there is only one"),
        (["steps=8,16"], [], None, "expected the same steps and evaluations for all"),
        (RATES, ["--every", "16"], None, "write evaluate_every=2 in the config"),
        (RATES, [], "test/size", "--metric test/size: expected a metric"),
        (RATES, [], "other/distance", "--metric other/distance: expected a metric"),
    ],
)
def test_settings_that_cannot_be_compared_are_rejected_before_training(
    config, tmp_path, values, arguments, metric, message
):
    with pytest.raises(Refused, match=message):
        run_all(config, tmp_path / "all", values, arguments=arguments, metric=metric)
    assert not (tmp_path / "all").exists()


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--halving", "--until", "test/distance=0.1"], "use only one"),
        (["--metric", "test/distance"], "write --halving --metric test/distance"),
    ],
)
def test_options_that_contradict_each_other_are_rejected(config, capsys, words, message):
    assert main.main(["sweep", config, "--set", *RATES, *words]) == 2
    assert message in capsys.readouterr().err
