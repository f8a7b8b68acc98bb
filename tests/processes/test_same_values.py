"""Processes that must hold the same values do, with and without a coordinator."""

import json

import pytest
import runs
from stand_ins import tpu_slice

from jaxdist.processes.lifecycle import protocol

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.essential]

SETUP = """
import json, os, time
import jax, numpy as np, optax
import jaxdist as jd

me = jax.process_index()
draw = lambda seed, *shape: np.random.default_rng(seed).normal(size=shape).astype(np.float32)
loss = lambda w, x: -(x.mean(-1) @ w).mean()
ROWS = np.eye(8, dtype=np.float32)[..., None]  # Only its own row can move a weight.


def make_mesh(**sizes):
    devices = sorted(jax.devices(), key=lambda device: device.process_index)
    return jax.sharding.Mesh(np.reshape(devices, [*sizes.values()]), (*sizes,))


def join(mesh, part):
    return jax.make_array_from_process_local_data(jax.NamedSharding(mesh, jax.P("data")), part)


def train(batches, algorithm=jd.all_reduce(optax.sgd(1.0)), start=np.zeros(8, np.float32), **options):
    trainer = jd.execute(algorithm, loss, **options)
    state = trainer.init(start)
    for batch in batches(trainer):
        state, _ = trainer.step(state, batch)
    return np.asarray(trainer.readout(state)).tolist()
"""
CASES = """
def prefetch(*batches):
    def iterate(trainer):
        with jd.data.prefetch(lambda step: trainer.put_batch(batches[step % len(batches)]), 0) as ahead:
            yield from [next(ahead) for _ in batches]

    return iterate


def own_seed():
    with jax.set_mesh(by_rows):
        return train(lambda _: [ROWS], start=jax.numpy.asarray(draw(me, 8)))


by_rows = make_mesh(data=4)
shared_rows = make_mesh(model=2, data=2)  # Both processes hold all rows.
one_worker = {"workers": 1, "mesh": make_mesh(worker=1, model=4)}
own = np.split(ROWS, 2)[me]
cases = {
    "prefetched": lambda: train(prefetch(ROWS, ROWS)),
    "joined": lambda: train(lambda _: [join(by_rows, own)] * 2, mesh=by_rows),
    "shared": lambda: train(lambda _: [join(shared_rows, ROWS)] * 2, mesh=shared_rows),
    "own workers": lambda: train(lambda _: [own.reshape(2, 2, 8, 1)] * 2, workers=4),
    "buckets": lambda: train(lambda _: [join(by_rows, own.repeat(n, -1)) for n in (1, 2)], mesh=by_rows),
    "prefetched parts": lambda: train(prefetch(own)),
    "prefetched parts after a warm-up": lambda: train(prefetch(0 * own, own)),
    "parts": lambda: train(lambda _: [own]),
    "transferred parts": lambda: train(lambda trainer: [2 * trainer.put_batch(own)]),
    "other shared rows": lambda: train(lambda _: [join(shared_rows, own)], mesh=shared_rows),
    "other rows of a worker": lambda: train(lambda _: [draw(me, 1, 1, 8, 1)], **one_worker),
    "other weights": lambda: train(lambda _: [ROWS], start=draw(me, 8)),
    "other replicas": own_seed,
    "other paddings": lambda: train(lambda _: [join(by_rows, own.repeat(1 + me, -1))], mesh=by_rows),
    "other paddings of workers": lambda: train(lambda _: [draw(0, 2, 2, 8, 1 + me)], workers=4),
}
results = {}
for name, case in cases.items():
    try:
        results[name] = case()
    except jd.Refused as error:
        results[name] = str(error)
print("RESULTS", json.dumps(results))
"""
CONNECT = "import jaxdist as jd\njd.processes.initialize()\n"


@pytest.fixture(scope="module", params=["a coordinator", "no coordinator"])
def results(request, tmp_path_factory):
    """The result of each case in each process."""
    if request.param == "a coordinator":
        outputs = runs.together(f"{CONNECT}{SETUP}{CASES}", JAX_NUM_CPU_DEVICES="2", seconds=300)
    else:
        outputs = tpu_slice.run(f"{SETUP}{CASES}", tmp_path_factory.mktemp("disks"), devices=2)
    return [json.loads(output.split("RESULTS")[1].splitlines()[0]) for output, _ in outputs]


@pytest.mark.parametrize("case", ["prefetched", "joined", "shared", "own workers", "buckets"])
def test_a_correct_program_trains_on_every_row(results, case):
    for of_process in results:
        assert of_process[case] == pytest.approx([2 / 8] * 8)


@pytest.mark.parametrize(
    ("case", "advice"),
    [
        ("prefetched parts", "make_array_from_process_local_data"),
        ("prefetched parts after a warm-up", "make_array_from_process_local_data"),
        ("parts", "make_array_from_process_local_data"),
        ("transferred parts", "make_array_from_process_local_data"),
        ("other shared rows", "hold the same part"),
        ("other rows of a worker", "hold the same part"),
        ("other weights", "with the same seed"),
        ("other replicas", "with the same seed"),
        ("other paddings", "pad the examples"),
        ("other paddings of workers", "pad the examples"),
    ],
)
def test_values_that_differ_are_rejected_in_every_process(results, case, advice):
    for of_process in results:
        assert advice in of_process[case]


LATE_PADDING = """
mesh = make_mesh(data=2)
own = np.split(ROWS, 2)[me]
lengths = [*SAME, LAST if me else SAME[-1]]
train(lambda _: [join(mesh, own.repeat(n, -1)) for n in lengths], mesh=mesh)
"""


@pytest.mark.parametrize("same", [[1, 1, 1, 1, 1], [1, 2, 1, 1, 1]], ids=["new", "known"])
def test_a_padding_that_changes_in_one_process_ends_the_job(same):
    program = f"{CONNECT}{SETUP}SAME, LAST = {same}, 2{LATE_PADDING}"
    (_, _), (_, errors) = runs.together(
        program, codes=(protocol.FAILED, protocol.REFUSAL), JAX_NUM_CPU_DEVICES="1"
    )
    expected = (
        "number 6 of trainer.step has the shapes [8, 8, 2] in process 1 and the shapes [8, 8, 1] in"
    )
    assert expected in errors


LOCAL_STEPS = """
def batches(trainer):
    for step in range(12):
        # From the third step on, process 1 waits until process 0 has all its local steps behind it.
        while me == 1 and step == 2 and not os.path.exists(DONE):
            time.sleep(0.05)
        yield ROWS.repeat(1 + step % 2, -1)
    open(DONE, "w").close()


algorithm = jd.local_sgd(optax.sgd(1.0), period=100)
print("MEAN", np.mean(train(batches, algorithm, worker_axis="data", metrics="workers")))
"""


def test_local_steps_wait_for_no_other_process(tmp_path):
    program = f"{CONNECT}{SETUP}DONE = {str(tmp_path / 'done')!r}{LOCAL_STEPS}"
    for output, _ in runs.together(program, JAX_NUM_CPU_DEVICES="1"):
        assert "MEAN 1.5" in output
