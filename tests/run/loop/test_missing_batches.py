"""Several processes save the step before which a loader has failed, and resume as if it had not."""

import json

import pytest
import runs

PROGRAM = """
import json, os
import jaxdist as jd
jd.processes.initialize()
import jax, numpy as np, optax
from jaxdist.processes import coordinator
from jaxdist.processes.agreed_stop import Stop, StopAgreement
from jaxdist.run.loop import missing_batches

missing_batches.YIELD_SECONDS = 0
process, folder = jax.process_index(), os.environ["FOLDER"]

with StopAgreement(0) as agreement:  # A later request for an earlier step wins.
    for turn, step in enumerate([5, 3]):
        if turn == process:
            agreement.request(step)
        coordinator.barrier("turn", turn)
    assert agreement.begin(range(3)) is None and agreement.begin(range(3, 4)) == Stop(3, 1)

with StopAgreement(9 * process) as agreement:  # One process is past the step.
    agreement.request(9 if process else 3)
    assert process or agreement.begin(range(3, 4)) is None
    coordinator.barrier("past", 0)

class Batches:
    workers = 2

    def batch(self, step, *, workers=(0, 1)):
        if step >= ends[process]:
            raise KeyError("no batch")
        return np.float32([[step + worker] for worker in workers])

task = jd.tasks.Task(lambda key: np.float32(0), lambda w, x: -(w * x).mean(), Batches())
experiment = jd.Experiment(
    algorithm=jd.all_reduce(optax.sgd(1.0)), task=task, steps=40, workers=2, writers=[], steps_per_call=1,
    save_every=23,
)
results = []
for ends in (99, 7), (15, 16), (23, 23), (40, 40):
    try:
        ending = float(jd.train(experiment, folder, resume="force", verbose=False).model)
    except (KeyError, RuntimeError) as error:
        ending = [type(error).__name__, *getattr(error, "__notes__", ())]
    results.append([max(map(int, filter(str.isdecimal, os.listdir(f"{folder}/checkpoints")))), ending])
print(json.dumps(results))
"""


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.processes
def test_all_processes_save_before_the_first_missing_batch(tmp_path):
    outputs = runs.together(PROGRAM, FOLDER=str(tmp_path))
    first, second = (json.loads(out.splitlines()[-1]) for out, _ in outputs)
    model = sum(step + 0.5 for step in range(40))
    assert first == [[7, ["RuntimeError"]], [15, ["KeyError"]], [23, ["KeyError"]], [40, model]]
    assert second == [[7, ["KeyError"]], [15, ["RuntimeError"]], [23, ["KeyError"]], [40, model]]
    assert [record["step"] for record in runs.lines(tmp_path)] == [*range(1, 41)]
