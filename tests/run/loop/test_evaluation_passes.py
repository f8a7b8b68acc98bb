"""An evaluation passes each example through each distinct model once, with the results of one device."""

import collections
import math
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from jax.experimental import io_callback
from trajectories import read_global_model

import jaxdist as jd
from jaxdist.run import memory
from jaxdist.run.evaluation import passes, round_programs, row_meshes
from jaxdist.run.evaluation.eval_batches import BatchReader
from jaxdist.run.evaluation.evaluate import Evaluator
from jaxdist.storage.metric_records import stream_metrics
from jaxdist.tasks.perplexity import perplexity

pytestmark = pytest.mark.medium

WORKERS = 8
WIDTH = 64
RNG = np.random.default_rng(0)
X = RNG.normal(size=(200, WIDTH)).astype(np.float32)
START = RNG.normal(size=(WIDTH, WIDTH)).astype(np.float32) / 8
TRAINING_BATCH = RNG.normal(size=(WORKERS, 8, WIDTH)).astype(np.float32)
SGD = optax.sgd(0.1)


def errors(model, x):
    return jnp.square((x - model["mean"][None]) @ model["w"]).mean(-1)


def loss(model, x, key):
    return errors(model, x).mean(), {}


def make_mesh(**sizes):
    devices = jax.devices()[: math.prod(sizes.values())]
    return jd.make_mesh(tuple(sizes.values()), tuple(sizes), devices=devices)


def train(algorithm=None, *, steps=0, sizes=None, loss_fn=loss, **options):
    trainer = jd.execute(
        algorithm or jd.all_reduce(SGD),
        loss_fn,
        workers=WORKERS,
        mesh=make_mesh(**(sizes or {"worker": 4})),
        **options,
    )
    state = trainer.init({"w": START, "mean": np.zeros(WIDTH, np.float32)})
    for _ in range(steps):
        state, _ = trainer.step(state, TRAINING_BATCH)
    return trainer, state


def measure(evaluation, trainer, state, **options):
    evaluator = Evaluator({"test": evaluation}, trainer, seed=0, every=1, **options)
    return evaluator.measure(state, ["test"])


class Counter:
    """An evaluation that counts how often each of its examples passes through a model, on any device."""

    def __init__(self, count, batch_size, *, per_worker=False):
        self._seen = []
        examples = {"x": X[:count], "id": np.arange(count, dtype=np.int32)}
        if per_worker:
            examples = jax.tree.map(lambda x: x.reshape(WORKERS, -1, *x.shape[1:]), examples)
        self._count = count
        self.evaluation = jd.tasks.evaluation.mean(
            self._measure, examples, batch_size=batch_size, per_worker=per_worker, better="lower"
        )

    def _measure(self, model, batch):
        values = errors(model, batch["x"])
        # With the values as an argument, the callback runs for each worker of a device.
        jax.debug.callback(lambda ids, _: self._seen.extend(ids.tolist()), batch["id"], values)
        return {"error": values}

    def passes(self):
        jax.effects_barrier()
        counts = collections.Counter(self._seen)
        assert len(counts) == self._count
        (passes,) = set(counts.values())
        return passes


def expect_metrics(record, trainer, state, count):
    def error(model):
        return np.square((X[:count] - model["mean"]) @ np.float64(model["w"])).mean()

    points = jax.device_get(trainer.evaluated_at(state))
    of_workers = [error({name: x[w] for name, x in points.items()}) for w in range(WORKERS)]
    readout = jax.device_get(read_global_model(trainer, state))
    assert record["test/error"] == pytest.approx(error(readout), rel=1e-5)
    assert record["test/worst_error"] == pytest.approx(max(of_workers), rel=1e-5)


DILOCO = jd.diloco(SGD, optax.sgd(0.7), period=2)
ALGORITHMS = {
    "all_reduce": (jd.all_reduce(SGD), 1, 1),
    "ZeRO": (jd.sharded_all_reduce(optax.sgd(0.1, momentum=0.9)), 1, 1),
    "DiLoCo after an outer step": (DILOCO, 2, 1),
    "DiLoCo between outer steps": (DILOCO, 3, 1 + WORKERS),
    "FedAvg after a round": (jd.federated(SGD, local_steps=2), 2, 1),
    "gossip": (jd.gossip(SGD, jd.topology.ring(WORKERS)), 1, 1 + WORKERS),
}


@pytest.mark.parametrize("name", sample(ALGORITHMS, [x for x in ALGORITHMS if "DiLoCo" in x]))
def test_only_workers_with_models_of_their_own_are_measured(name):
    algorithm, steps, expected = ALGORITHMS[name]
    trainer, state = train(algorithm, steps=steps)
    counter = Counter(45, 8)
    expect_metrics(measure(counter.evaluation, trainer, state), trainer, state, 45)
    assert counter.passes() == expected


@pytest.mark.parametrize("is_large", [False, True])
def test_a_model_that_all_workers_hold_is_measured_once_if_it_is_not_the_readout(
    is_large, monkeypatch
):
    if is_large:
        monkeypatch.setattr(memory, "SMALL_BYTES", 0)
    inner = jd.all_reduce(SGD)
    halved = inner._replace(
        readout=lambda state: jax.tree.map(lambda x: x / 2, inner.readout(state))
    )
    trainer, state = train(halved)
    counter = Counter(45, 8)
    expect_metrics(measure(counter.evaluation, trainer, state), trainer, state, 45)
    assert counter.passes() == 2


def test_workers_that_all_lie_on_one_side_of_the_readout_are_not_taken_for_equal():
    inner = jd.local_sgd(SGD, period=100)
    far = inner._replace(readout=lambda state: jax.tree.map(lambda x: x - 9, inner.readout(state)))
    trainer, state = train(far, steps=1)
    counter = Counter(16, 8)
    expect_metrics(measure(counter.evaluation, trainer, state), trainer, state, 16)
    assert counter.passes() == 1 + WORKERS


@pytest.mark.parametrize("evaluate_workers", [True, False])
def test_workers_that_differ_only_in_batch_statistics_are_measured_unless_they_are_left_out(
    evaluate_workers,
):
    def updating_loss(model, x, key):
        return errors(model, x).mean(), {"mean": x.mean(0)}

    trainer, state = train(steps=1, loss_fn=updating_loss, mutable=("mean",))
    counter = Counter(45, 8)
    record = measure(counter.evaluation, trainer, state, evaluate_workers=evaluate_workers)
    assert record["consensus_distance"] == 0
    if evaluate_workers:
        expect_metrics(record, trainer, state, 45)
        assert record["test/worst_error"] > record["test/error"]
    else:
        assert record.keys() == {"test/error", "consensus_distance"}
    assert counter.passes() == 1 + WORKERS * evaluate_workers


def test_equal_workers_with_their_own_examples_are_measured_once():
    counter = Counter(40, 5, per_worker=True)
    record = measure(counter.evaluation, *train())
    of_workers = np.square(X[:40] @ START).reshape(WORKERS, -1).mean(1)
    assert record["test/error"] == pytest.approx(of_workers.mean(), rel=1e-5)
    assert record["test/worst_error"] == pytest.approx(of_workers.max(), rel=1e-5)
    assert counter.passes() == 1


def test_personal_models_are_still_measured_on_their_own_examples_without_the_worst_worker():
    trainer, state = train(steps=1, personal=("mean",))
    counter = Counter(40, 5, per_worker=True)
    record = measure(counter.evaluation, trainer, state, evaluate_workers=False)
    points = jax.device_get(trainer.evaluated_at(state))
    centered = X[:40].reshape(WORKERS, 5, WIDTH) - points["mean"][:, None]
    assert record["test/error"] == pytest.approx(np.square(centered @ points["w"]).mean(), rel=1e-5)
    assert "test/worst_error" not in record
    assert counter.passes() == 1


def test_a_single_batch_is_computed_by_one_device():
    counter = Counter(45, None)
    measure(counter.evaluation, *train(sizes={"worker": 8}))
    assert counter.passes() == 1


def test_the_model_before_training_is_measured_once():
    seen = []

    def losses(model, x):
        jax.debug.callback(lambda x: seen.append(len(x)), x)
        return errors(model, x)

    before = {"w": START / 2, "mean": np.zeros(WIDTH, np.float32)}
    record = measure(perplexity(losses, X[:24], batch_size=8, before=lambda: before), *train())
    expected = np.exp(np.square(X[:24] @ before["w"]).mean())
    assert record["test/perplexity_before"] == pytest.approx(expected, rel=1e-5)
    jax.effects_barrier()
    assert sum(seen) == 2 * 24


def merge_on(sizes, evaluation):
    trainer, state = train(sizes=sizes)
    merged = {}
    Evaluator({"test": evaluation}, trainer, seed=3, every=1).measure(state, ["test"], merged)
    return merged["test"]


@pytest.mark.optimized
@pytest.mark.parametrize("merge", ["sum", "stack"])
def test_keys_order_and_bits_are_those_of_one_device_for_batches_of_mixed_shapes(merge):
    def batches():
        buffer = np.empty((8, WIDTH), np.float32)  # Like some loaders, it reuses its memory.
        for number, size in enumerate([8, 3, 8, 8, 3, 8, 8, 8, 3]):
            buffer[:] = X[8 * number : 8 * number + 8]
            yield {"x": buffer[:size], "scale": 10.0 ** (3 * number % 20)}

    def noisy(model, batch, key):
        assert batch["scale"].weak_type
        values = errors(model, batch["x"]) * jax.random.normal(key) * batch["scale"]
        return values.sum() if merge == "sum" else values

    evaluation = jd.tasks.Evaluation(batches, noisy, lambda merged: {}, merge=merge)
    np.testing.assert_array_equal(
        merge_on({"worker": 4}, evaluation), merge_on({"worker": 1}, evaluation)
    )


SPREAD = [
    {"worker": 2, "examples": 2, "fsdp": 2},
    {"worker": 1, "examples": 8},
    {"worker": 2, "examples": 4},
    {"worker": 4, "fsdp": 2},
]


@pytest.mark.parametrize("sizes", sample(SPREAD, SPREAD[1:3]), ids=str)
@pytest.mark.parametrize(("count", "batch_size"), sample([(191, 32), (64, None)], [(191, 32)]))
def test_every_device_of_spread_workers_computes_its_own_share(
    sizes, count, batch_size, monkeypatch
):
    """Callbacks would move the evaluation out of the mesh, so this test counts operations."""
    calls = []
    assign = round_programs.Schedule.assign

    def record_calls(schedule, batches):
        calls.extend(assign(schedule, batches))
        return assign(schedule, batches)

    monkeypatch.setattr(round_programs.Schedule, "assign", record_calls)
    trainer, state = train(sizes=sizes)
    evaluation = jd.tasks.evaluation.mean(
        lambda model, x: {"error": errors(model, x)},
        X[:count],
        batch_size=batch_size,
        better="lower",
    )
    expect_metrics(measure(evaluation, trainer, state), trainer, state, count)

    flops_per_device = 0
    for program, batches in calls:
        model = row_meshes.view_on(trainer.readout(state), program.mesh, source=trainer.mesh)
        compiled = program.run.lower(model, *program.put(batches)).compile()
        flops_per_device += compiled.cost_analysis()["flops"]
    passes_per_example = flops_per_device * 8 / (2 * WIDTH * WIDTH * count)
    assert 1 <= passes_per_example < 1.1


def test_a_view_of_a_sharded_model_copies_nothing():
    trainer, state = train(sizes={"worker": 4, "fsdp": 2})
    model = trainer.readout(state)
    view = row_meshes.view_on(model, row_meshes.join_rows(trainer.mesh), source=trainer.mesh)

    def list_buffers(x):
        return {shard.data.unsafe_buffer_pointer() for shard in x.addressable_shards}

    assert jax.tree.map(list_buffers, view) == jax.tree.map(list_buffers, model)
    np.testing.assert_array_equal(view["w"], START)


@pytest.mark.parametrize("sizes", [{"worker": 4}, {"worker": 2, "examples": 2}], ids=str)
@pytest.mark.parametrize("ordered", [False, True])
def test_a_measure_may_compute_on_the_host_once_for_each_batch(sizes, ordered):
    seen = []

    def total(values):
        seen.append(len(values))
        return np.sum(values, dtype=np.float32)

    def on_host(model, x, key):
        result = jax.ShapeDtypeStruct((), jnp.float32)
        return io_callback(total, result, errors(model, x), ordered=ordered)

    evaluation = jd.tasks.Evaluation(jd.tasks.evaluation.batched(X[:24], 8), on_host, lambda x: {})
    assert merge_on(sizes, evaluation) == pytest.approx(np.square(X[:24] @ START).mean(1).sum())
    assert seen == [8, 8, 8]


def test_a_measure_may_shard_its_batch_over_the_worker_axis_itself():
    def sharded(model, x, key):
        in_specs = (jax.P(), jax.P("worker"))
        mesh = make_mesh(worker=4)
        return jax.shard_map(errors, mesh=mesh, in_specs=in_specs, out_specs=in_specs[1])(
            model, x
        ).sum()

    evaluation = jd.tasks.Evaluation(jd.tasks.evaluation.batched(X[:24], 8), sharded, lambda x: {})
    expected = np.square(X[:24] @ START).mean(1).sum()
    assert merge_on({"worker": 4}, evaluation) == pytest.approx(expected, rel=1e-5)


def test_the_host_waits_once_for_each_round_of_batches(monkeypatch):
    trainer, state = train()
    reads = []
    device_get = jax.device_get
    monkeypatch.setattr(jax, "device_get", lambda tree: reads.append(1) or device_get(tree))
    measure(Counter(96, 8).evaluation, trainer, state)
    assert len(reads) == 96 // 8 // 4


def test_batches_of_many_shapes_do_not_pile_up_on_the_host(monkeypatch):
    monkeypatch.setattr(passes, "WAITING_ROUNDS", 0)
    events = []

    def batches():
        for size in range(1, 5):
            events.append("load")
            yield X[:size]

    def total(model, x, key):
        events.append(f"trace {len(x)}")
        return x.sum()

    merge_on({"worker": 2}, jd.tasks.Evaluation(batches, total, lambda x: {}))
    assert events == [x for size in range(1, 5) for x in ("load", f"trace {size}")]


def test_an_integer_that_needs_64_bits_is_rejected_in_any_batch():
    batches = [np.int64([1]), np.int64([2**40])]
    evaluation = jd.tasks.Evaluation(lambda: batches, lambda model, x, key: x.sum(), lambda x: {})
    with pytest.raises(jd.Refused, match="JAX truncates"):
        merge_on({"worker": 2}, evaluation)


def test_of_a_lazy_sequence_only_the_first_and_the_needed_batches_are_loaded():
    loaded = []

    class Batches(Sequence):
        def __len__(self):
            return 5

        def __getitem__(self, number):
            loaded.append(number)
            return X[number]

    reader = BatchReader(jd.tasks.Evaluation(Batches, max, max))
    assert [number for number, _ in reader.read(lambda number: number % 2)] == loaded == [0, 1, 3]
    assert reader.count == 5


@pytest.mark.slow
@pytest.mark.essential
def test_a_run_can_leave_out_the_workers_own_models(tmp_path):
    counter = Counter(16, 8)
    task = jd.tasks.Task(
        init=lambda key: {"w": START, "mean": np.zeros(WIDTH, np.float32)},
        loss_fn=loss,
        stream=jd.data.Stream(X[100:116], np.arange(16).reshape(2, 8), batch_size=4, seed=0),
        evaluations={"test": counter.evaluation},
    )
    experiment = jd.Experiment(
        algorithm=jd.local_sgd(SGD, period=9),
        task=task,
        steps=1,
        workers=2,
        writers=(),
        evaluate_workers=False,
    )
    jd.train(experiment, tmp_path, verbose=False)
    (record,) = stream_metrics(tmp_path)
    assert [name for name in record if "/" in name] == ["test/error"]
    assert counter.passes() == 1


@pytest.mark.parametrize(("axis", "is_large"), [("examples", False), ("fsdp", True)])
def test_only_an_axis_that_splits_parameters_makes_a_small_model_large(axis, is_large):
    assert memory.is_large(*train(sizes={"worker": 1, axis: 2})) == is_large


def test_a_measure_may_return_a_python_number_for_workers_that_differ():
    evaluation = jd.tasks.Evaluation(
        batches=jd.tasks.evaluation.batched(X[:64], 32),
        measure=lambda model, x, key: {"sum": errors(model, x).sum(), "count": len(x)},
        compute=lambda totals: {"error": totals["sum"] / totals["count"]},
        better="lower",
    )
    trainer, state = train(DILOCO, steps=1, sizes={"worker": WORKERS})
    expect_metrics(measure(evaluation, trainer, state), trainer, state, 64)
