"""The folders of a sweep have names that the next process finds again, and that a disk takes."""

import functools
import os
import subprocess
import sys
import time

import jax
import optax
import pytest
import runs

import jaxdist as jd
from jaxdist.run.sweeps import progress_lines, sweep
from jaxdist.run.sweeps.folder_names import MOST_BYTES, folder_name


class Widths:
    """An object without a text of its own."""

    def __init__(self, *widths):
        self.widths, self.me = {*map(str, widths)}, self


def values():
    """Values whose text is an address."""
    return {
        "activation": jax.nn.relu,
        "scale": lambda x: 2 * x if x in {"a", "b", "c"} else x,
        "optimizer": optax.chain(
            optax.clip(1.0), optax.adam(optax.cosine_decay_schedule(0.1, 100))
        ),
        "partial": functools.partial(max, 3),
        "widths": Widths(3, 4, 5),
    }


@pytest.mark.slow
def test_a_value_without_a_text_has_the_same_name_in_every_process():
    code = "import test_folder_names as t; print(t.folder_name(t.values()))"
    folders = [os.path.dirname(__file__), str(runs.ROOT / "tests"), str(runs.ROOT)]
    names = {
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONPATH": ":".join(folders), "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert len(names) == 1
    assert "activation=relu,scale=lambda-" in names.pop()


def test_different_values_have_different_names():
    several = {
        "optimizer": [optax.sgd(0.1), optax.sgd(0.2), optax.sgd(0.1, momentum=0.9)],
        "scale": [lambda x: x, lambda x: 2 * x, lambda x: 3 * x],
        "widths": [Widths(1), Widths(2)],
        "partial": [functools.partial(max, 1), functools.partial(min, 1)],
    }
    for name, each in several.items():
        assert len({folder_name({name: value}) for value in each}) == len(each)


def test_names_of_releases_stay_and_only_longer_ones_are_cut():
    (run,) = sweep.members(["learning_rate=0.1", "data=a/b"], seeds=1)
    assert run.name == "learning_rate=0.1,data=a_b,seed=0"
    long = [{f"keyword_number_{n}": "é" * 20 for n in range(9)} | {"seed": s} for s in range(2)]
    names = [folder_name(each) for each in long]
    assert names[0] != names[1]
    assert max(len(name.encode()) for name in names) <= MOST_BYTES


def small(*, scale, optimizer, seed=0):
    task = jd.tasks.digits(2, batch_size=4, seed=seed)
    scaled = task._replace(loss_fn=lambda *given: (scale(task.loss_fn(*given)[0]), {}))
    return jd.Experiment(
        algorithm=jd.all_reduce(optimizer), task=scaled, steps=2, workers=2, seed=seed, writers=()
    )


@pytest.mark.slow
def test_a_sweep_over_functions_trains_each_run_once(tmp_path):
    def sweep_again():
        lines = []
        optimizers = [optax.sgd(0.1), optax.sgd(0.2)]
        given = {"scale": [lambda loss: 2 * loss], "optimizer": optimizers}
        assert jd.sweep(small, tmp_path / "sweep", values=given, log=lines.append).finished
        return lines

    assert not any("complete already" in line for line in sweep_again())
    assert "2 of 2 runs are complete already" in sweep_again()


@pytest.mark.medium
def test_progress_is_logged_before_the_first_experiment_is_made_and_more_while_they_are(tmp_path):
    events = []

    def build(*, seed):
        events.append(seed)
        time.sleep(progress_lines.SECONDS if seed == 1 else 0)
        if seed == 2:
            raise jd.Refused("enough")
        return small(scale=lambda loss: loss, optimizer=optax.sgd(0.1), seed=seed)

    with pytest.raises(jd.Refused, match="enough"):
        jd.sweep(build, tmp_path / "sweep", seeds=3, log=events.append)
    line = "making the experiment of each run: {} of 3"
    assert events == [line.format(0), 0, 1, line.format(2), 2]
