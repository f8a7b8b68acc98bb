"""Two processes train on a global batch, whether each has all of it or only its own part."""

import json

import numpy as np
import pytest
import runs
from stand_ins.user_meshes import assert_close, take_local_steps

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.essential]

PROGRAM = """
import json, sys
sys.path.insert(0, TESTS)
import jaxdist as jd

jd.processes.initialize()
import jax, numpy as np, optax
from jax.experimental.multihost_utils import process_allgather
from stand_ins.user_meshes import BATCH, PARAMS, RATE, TENSOR_PARALLEL, loss_fn, make_mesh, take_step

mesh = make_mesh("explicit", data=2, model=2)
jax.set_mesh(mesh)
part = jax.tree.map(lambda x: np.split(x, 2)[jax.process_index()], BATCH)
joined = jax.make_array_from_process_local_data(jax.NamedSharding(mesh, jax.P("data")), part)
algorithms = {None: jd.all_reduce(optax.sgd(RATE)), "data": jd.local_sgd(optax.sgd(RATE), period=2)}
results = {}
for axis, algorithm in algorithms.items():
    trainer = jd.execute(algorithm, loss_fn, worker_axis=axis, sharding=TENSOR_PARALLEL)
    state = trainer.init(PARAMS)
    for batch in (BATCH, joined):
        state, _ = trainer.step(state, batch)
    model = process_allgather(trainer.readout(state), tiled=True)
    results[trainer.workers] = jax.tree.map(np.ndarray.tolist, model)

split = jd.execute(algorithms[None], loss_fn, worker_axis="data", accumulate=2, sharding=TENSOR_PARALLEL)
model = process_allgather(split.readout(split.step(split.init(PARAMS), joined)[0]), tiled=True)
results["error"] = max(float(np.abs(model[name] - x).max()) for name, x in take_step().items())

state, _ = trainer.step(state, jax.tree.map(np.ones_like, part))  # a warm-up
results["refused"] = []
for batch in (part, jax.tree.map(jax.numpy.asarray, part)):
    try:
        trainer.step(state, batch)
    except jd.Refused as error:
        results["refused"].append(str(error))
print("RESULTS", json.dumps(results))
"""


@pytest.fixture(scope="module")
def results():
    program = f"TESTS = {str(runs.ROOT / 'tests')!r}\n{PROGRAM}"
    outputs = runs.together(program, JAX_NUM_CPU_DEVICES="2")
    return [json.loads(output.split("RESULTS")[1].splitlines()[0]) for output, _ in outputs]


def test_workers_and_microbatches_in_two_processes_take_the_step_of_the_whole_batch(results):
    for of_process in results:
        assert of_process["error"] < 2e-6


@pytest.mark.parametrize("workers", [1, 2])
def test_every_process_gets_the_model_of_the_reference(results, workers):
    for of_process in results:
        model = {name: np.array(x) for name, x in of_process[str(workers)].items()}
        assert_close(model, take_local_steps(workers, steps=2))


def test_parts_on_the_host_or_in_replicated_arrays_are_not_taken_for_the_global_batch(results):
    for of_process in results:
        advice = ["make_array_from_process_local_data" in text for text in of_process["refused"]]
        assert advice == [True, True]
