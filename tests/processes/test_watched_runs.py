"""Several processes agree on rates, on the end of a run, on what stays; the first one alone writes."""

import pytest
import runs

from jaxdist import checkpoint, load_model

pytestmark = [pytest.mark.slow, pytest.mark.processes]

WATCHED = """        seed=seed,
        keep=jd.checkpoint.Keep(newest=1, every=21, best="test/accuracy"),
        stop=lambda lines, better: lines[-1:] != [] and lines[-1]["step"] == 30,
        schedules={"decay": lambda count: 1.0 / (1 + count)},
        writers=(as_text,),
"""
AS_TEXT = '''
import contextlib
import os


@contextlib.contextmanager
def as_text(run):
    """A line for each step, from whoever writes."""
    with open(run.folder / f"steps_{run.begin}.txt", "a") as file:
        write = lambda step, line: print(step, file=file, flush=True)
        yield jd.writers.Writer(write)


def experiment('''


def watched(folder):
    """The small config with an optimizer that reports its learning rate."""
    text = runs.SMALL.replace("\ndef experiment(", AS_TEXT, 1)
    optimizer = "optax.inject_hyperparams(optax.sgd)(learning_rate=rate)"
    text = text.replace("optax.sgd(rate, momentum=0.9)", optimizer)
    file = folder / "watched.py"
    file.write_text(
        text.replace("        writers=(),\n", "").replace("        seed=seed,\n", WATCHED)
    )
    return str(file)


def test_two_processes_record_keep_and_stop_as_one_does(tmp_path):
    config = watched(tmp_path)
    two = runs.launch(config, tmp_path / "two", plan="kill:1@step=25")
    code, _, err = runs.ended(two)
    assert code == 0, err
    devices = {"JAX_NUM_CPU_DEVICES": "2", "NPROC": "4"}
    single = runs.start("train", config, "--workdir", str(tmp_path / "one"), **devices)
    code, _, err = runs.ended(single)
    assert code == 0, err
    assert "step 10 of 40: loss" in err
    assert runs.recorded(tmp_path / "two") == runs.recorded(tmp_path / "one")
    lines = runs.lines(tmp_path / "two")
    assert lines[-1]["step"] == 30
    assert [line["learning_rate"] for line in lines] == pytest.approx([0.05] * 30)
    assert [line["decay"] for line in lines] == pytest.approx([1 / n for n in range(1, 31)])
    # The restart saves step 30 before its evaluation, when 20 is still the best.
    assert checkpoint.steps(tmp_path / "two" / "checkpoints") == [20, 21, 30]
    assert load_model(tmp_path / "two", step="best").step == 30
    assert checkpoint.steps(tmp_path / "one" / "checkpoints") == [21, 30]
    steps = [*map(int, (tmp_path / "one" / "steps_0.txt").read_text().split())]
    assert steps == list(range(1, 31))
