"""A report and a save read few arrays from the devices, and a report does not wait for the next step."""

import json
import textwrap

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs

import jaxdist as jd
from benchmarks.harness.device_reads import record_reads
from jaxdist.execution.sent_bytes import sent_bytes
from jaxdist.run.metrics import schedules

# Each step after a report waits until that report is written. If the report waited for the step, the step
# would give up. XLA runs a very small program in the thread that calls it, so this one has a product.
HELD_STEPS = """
import contextlib, json, os, threading
import jax, jax.numpy as jnp, numpy as np, optax
import jaxdist as jd
from benchmarks.harness.stand_in_device import make_device_call
from jaxdist.run.writers.base import Writer

written = {step: threading.Event() for step in (3, 6)}
was_written = {}

@make_device_call
def hold(step):
    if step in written and jax.process_index() == 0:
        was_written.setdefault(step, written[step].wait(10))

def loss(w, batch, key, step):
    return jnp.mean((w @ w - batch[0]) ** 2) + hold(step), {"largest": batch.max()}

@contextlib.contextmanager
def writer(run):
    yield Writer(lambda step, record: step in written and written[step].set(), lambda: None)

def train(folder):
    stream = jd.data.Stream(np.arange(8, dtype=np.float32), [[0, 1], [2, 3]], batch_size=1, seed=0)
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.1)),
        task=jd.tasks.Task(init=lambda key: jnp.eye(32), loss_fn=loss, stream=stream),
        schedules={"count": lambda count: count},
        steps=8, workers=2, report_every=3, writers=[writer],
    )
    jd.train(experiment, folder, verbose=False)
"""


@pytest.mark.medium
def test_a_report_does_not_wait_for_the_step_in_flight(tmp_path, monkeypatch):
    monkeypatch.setattr(schedules, "BLOCK_STEPS", 2)  # Each report needs new values.
    program = {"__name__": "held_steps"}
    exec(HELD_STEPS, program)
    program["train"](tmp_path)
    assert program["was_written"] == {3: True, 6: True}
    assert [record["count"] for record in runs.lines(tmp_path)] == [*range(8)]


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.processes
def test_a_report_of_two_processes_does_not_wait_for_the_step_in_flight(tmp_path):
    start = "import jaxdist; jaxdist.processes.initialize()"
    end = """
    train(os.environ["FOLDER"])
    print(json.dumps(was_written))
    """
    (first, _), _ = runs.together(
        start + HELD_STEPS + textwrap.dedent(end), FOLDER=str(tmp_path / "run")
    )
    assert json.loads(first.splitlines()[-1]) == {"3": True, "6": True}
    assert len(runs.lines(tmp_path / "run")) == 8


def count_reads(folder, *, arrays, **intervals):
    def loss(params, batch, key):
        return sum(jnp.mean((x - batch) ** 2) for x in params), {"largest": batch.max()}

    stream = jd.data.Stream(np.arange(4, dtype=np.float32), [[0, 1], [2, 3]], batch_size=1, seed=0)
    task = jd.tasks.Task(init=lambda key: [jnp.zeros(3)] * arrays, loss_fn=loss, stream=stream)
    algorithm = jd.all_reduce(optax.sgd(0.1, momentum=0.5))
    counts = {}
    with record_reads() as reads:
        note = jd.Callback(lambda model, step: counts.update({step: len(reads)}), every=12)
        experiment = jd.Experiment(
            algorithm=algorithm, task=task, steps=24, workers=2, callbacks=[note], **intervals
        )
        jd.train(experiment, folder, verbose=False)
    return counts[24] - counts[12]


@pytest.mark.medium
@pytest.mark.parametrize("steps_per_call", [1, 2])
def test_a_report_reads_one_array(tmp_path, steps_per_call):
    options = {"report_every": 4, "save_every": 24, "steps_per_call": steps_per_call}
    assert count_reads(tmp_path, arrays=2, **options) == 3


@pytest.mark.slow
@pytest.mark.essential
def test_a_save_reads_three_arrays_besides_those_that_it_stores(tmp_path):
    """These are the metrics, whether the parameters are finite, and whether the state has a NaN."""
    assert count_reads(tmp_path, arrays=5, report_every=6, save_every=6) == 2 * 3


@pytest.mark.parametrize(("depends_on_step", "expected"), [(False, [8] * 4), (True, [0, 8, 0, 8])])
def test_bytes_that_are_the_same_at_every_step_are_counted_once(depends_on_step, expected):
    calls = []

    def bytes_per_step(params, step):
        calls.append(step)
        return 0 if depends_on_step and step % 2 == 0 else params.nbytes

    algorithm = jd.all_reduce(optax.sgd(0.1))._replace(bytes_per_step=bytes_per_step)
    trainer = jd.execute(algorithm, lambda w, batch, key: (w.sum(), {}), workers=2)
    sent = sent_bytes(trainer, jax.ShapeDtypeStruct((2,), jnp.float32))
    calls.clear()
    assert sent(range(4)) == expected
    assert len(calls) == 4 * depends_on_step
