"""A model that is split over four processes is never whole in one of them."""

import json

import pytest
import runs

pytestmark = [pytest.mark.processes, pytest.mark.slow]

# Eight tables of 32 MB, each split over four processes.
CONFIG = '''"""Fits tables, and writes down the memory that each process has needed so far."""

import atexit
import json
import os
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd


def experiment(*, rows: int, steps: int = 2, workers: int = 1) -> jd.Experiment:
    """Fits eight tables."""
    examples = {"row": np.arange(64, dtype=np.int32), "y": np.ones(64, np.float32)}
    shards = jd.data.split.iid(64, workers, seed=0)
    inner = jd.data.Stream(examples, shards, batch_size=16, seed=0)

    def note(step):
        peak = Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]
        with Path(os.environ["PEAKS"], f"{os.getpid()}").open("a") as file:
            print(json.dumps([step, int(peak) * 1024]), file=file)

    class Noting:
        workers = inner.workers

        def batch(self, step):
            note(step)
            return inner.batch(step)

    atexit.register(note, -1)

    def predict(params, batch):
        return sum(table[batch["row"]].sum(1) for table in params.values())

    def loss_fn(params, batch, key):
        return jnp.mean((predict(params, batch) - batch["y"]) ** 2), {}

    def init(key):
        keys = jax.random.split(key, 8)
        return {f"table{i}": 0.01 * jax.random.normal(keys[i], (rows, 64)) for i in range(8)}

    def error(params, batch):
        return {"error": jnp.abs(predict(params, batch) - batch["y"])}

    test = jd.tasks.evaluation.mean(error, examples, better="lower")

    def batches():
        note(-3)
        return test.batches()

    def compute(merged):
        note(-2)  # after the evaluation, before the save
        return test.compute(merged)

    return jd.Experiment(
        algorithm=jd.local_sgd(optax.sgd(0.01), period=2),
        task=jd.tasks.Task(
            loss_fn=loss_fn,
            init=init,
            stream=Noting(),
            evaluations={"test": test._replace(batches=batches, compute=compute)},
        ),
        steps=steps,
        workers=workers,
        evaluate_every=steps,
        save_every=steps,
        writers=(),
        execution=jd.Execution(model_axes=(("fsdp", 4),)),
    )
'''


def launched(folder, name, rows, *arguments, processes=4):
    """A run with tables of so many rows, on four devices of one or more processes."""
    (folder / name).mkdir()
    config = folder / "tables.py"
    config.write_text(CONFIG)
    keywords = ("--rows", str(rows), *arguments)
    more = {
        "PEAKS": str(folder / name),
        "JAX_NUM_CPU_DEVICES": str(4 // processes),
        # Without it, memory that was freed stays with the process.
        "MALLOC_MMAP_THRESHOLD_": "1000000",
    }
    if processes == 1:
        given = ("train", str(config), "--workdir", str(folder / f"run_{name}"), *keywords)
        return runs.start(*given, **more)
    return runs.launch(str(config), folder / f"run_{name}", *keywords, processes=processes, **more)


def output(process):
    code, out, err = runs.ended(process)
    assert code == 0, err
    return out


def peaks(folder):
    """The most memory that each process has needed, in bytes."""
    notes = [json.loads(file.read_text().splitlines()[-1]) for file in folder.iterdir()]
    assert {step for step, _ in notes} == {-1}
    return [peak for _, peak in notes]


@pytest.mark.optimized
@pytest.mark.fresh_interpreter  # it measures their memory
@pytest.mark.parametrize("workers", [1, 2])
def test_no_process_holds_the_whole_of_a_model_sharded_over_four(tmp_path, workers):
    rows = 1 << 17
    model = 8 * rows * 64 * 4
    began = output(launched(tmp_path, "began", rows))
    assert "fresh run: step 0 of 2" in began
    assert "every process makes all initial parameters" not in began
    # Restored, written to another folder, restored from there, trained, evaluated and saved.
    source = ("--steps", "4", "--init-from", str(tmp_path / "run_began"))
    again = output(launched(tmp_path, "again", rows, *source, "--workers", str(workers)))
    assert "resuming: step 2 of 4" in again
    assert ("1 workers, 2 from now on: shared state is kept" in again) == (workers == 2)
    # Without a model, a process needs the memory of JAX, its compiler and the programs. A single process with
    # all four devices starts faster than four, and needs some 60 MB more than each of them.
    output(launched(tmp_path, "empty", 64, processes=1))
    (empty,) = peaks(tmp_path / "empty")
    # A quarter of the parameters, and as much again for the readout or the save. Of two workers it is a
    # quarter of twice as many, with their gradients; copied to the host, they would need more than 2 models.
    for name, limit in {
        "began": 3 / 4 * model,
        "again": (3 / 4 if workers == 1 else 2) * model,
    }.items():
        most = peaks(tmp_path / name)
        assert len(most) == 4
        assert max(most) - empty < limit
