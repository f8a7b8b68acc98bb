"""Leaves of a batch that hold no examples, and ids that do not fit: one trajectory, or refused by name."""

from collections import OrderedDict
from types import SimpleNamespace
from typing import NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from support.call_forms import SIMULATED, in_every_form, in_every_form_with_workers

import jaxdist as jd
from jaxdist.data.example_axes import broadcast_axes

W = 4


def weighted(params, batch, key):
    """Cross entropy with a weight for each class, as it stands in the batch."""
    logits = batch["x"] @ params
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["y"])
    return jnp.mean(losses * batch["weights"][batch["y"]]), {}


def examples():
    draw = np.random.default_rng(0)
    return {
        "x": draw.normal(size=(W, 8, 3)).astype(np.float32),
        "y": draw.integers(4, size=(W, 8)),
        "weights": draw.uniform(1.0, 5.0, size=(W, 4)).astype(np.float32),
    }


def trained(form, batch, **options):
    trainer = form.execute(jd.all_reduce(optax.sgd(0.1)), weighted, workers=W, **options)
    state, metrics = trainer.step(trainer.init(jnp.ones((3, 4))), batch)
    return trainer.readout(state), metrics["loss"]


@pytest.mark.medium
@pytest.mark.parametrize("parts", sample([2, 4]))
def test_class_weights_are_whole_in_every_microbatch(parts):
    expected = trained(SIMULATED, examples())
    params = trained(SIMULATED, examples(), accumulate=parts, batch_axes={"weights": None})
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5), params, expected)


def test_leaves_with_undeclared_batch_axes_are_rejected():
    with pytest.raises(jd.Refused, match=r"batch\['weights'\] \[4\].*batch_axes=\{'NAME': None\}"):
        trained(SIMULATED, examples(), accumulate=2)


@pytest.mark.parametrize("options", [{"accumulate": 2}, {"compute_dtype": jnp.bfloat16}])
def test_a_single_number_is_neither_split_nor_cast(options):
    def loss(w, batch):
        return (w * batch["x"]).mean(), {"decay": batch["decay"]}

    stream = jd.data.from_iterable([{"x": np.ones(32, np.float32), "decay": 0.999}], workers=16)
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=16, **options)
    _, metrics = trainer.step(trainer.init(0.0), stream.batch(0))
    np.testing.assert_allclose(metrics["decay"], 0.999, rtol=1e-6)


SEQUENCES = {
    "x": np.random.default_rng(0).normal(size=(4, 32, 3)).astype(np.float32),
    "y": np.linspace(-1, 1, 32, dtype=np.float32),
    "head": np.float32([1, 2, 3]),
}
TIME_MAJOR = {"x": 1, "head": None}
START = np.eye(3, dtype=np.float32)


def recur(w, batch):
    last, _ = jax.lax.scan(lambda h, x: (jnp.tanh(h @ w + x), None), batch["x"][0], batch["x"])
    return ((last @ batch["head"] - batch["y"]) ** 2).mean()


@pytest.mark.parametrize("workers", [2, 16])
def test_a_time_major_batch_gives_the_gradient_of_one_device(workers):
    options = {"accumulate": 2, "spread_examples": True, "batch_axes": TIME_MAJOR}
    trainer = jd.execute(jd.all_reduce(optax.sgd(1.0)), recur, workers=workers, **options)
    batch = trainer.put_batch(jd.data.shard_batch(SEQUENCES, workers, batch_axes=TIME_MAJOR))
    assert batch["x"].addressable_shards[0].data.shape[1] == len(SEQUENCES["x"])
    state, _ = trainer.step(trainer.init(START), batch)
    np.testing.assert_allclose(
        START - trainer.readout(state), jax.grad(recur)(START, SEQUENCES), atol=1e-5
    )


@pytest.mark.slow
@pytest.mark.essential
def test_a_run_takes_time_major_batches_if_its_stream_and_its_step_agree(tmp_path):
    stream = jd.data.from_iterable(lambda epoch: [SEQUENCES], workers=2, batch_axes=TIME_MAJOR)

    def train(**options):
        experiment = jd.Experiment(
            algorithm=jd.all_reduce(optax.sgd(1.0)),
            task=jd.tasks.Task(lambda key: START, recur, stream),
            steps=1,
            workers=2,
            writers=[],
            execution=jd.Execution(accumulate=2, **options),
        )
        return jd.train(experiment, tmp_path, verbose=False).model

    with pytest.raises(jd.Refused, match="give it to both"):
        train()
    np.testing.assert_allclose(
        START - train(batch_axes=TIME_MAJOR), jax.grad(recur)(START, SEQUENCES), atol=1e-5
    )


def test_a_loader_that_collates_time_major_batches_is_split_by_its_examples():
    sequences = np.arange(12).reshape(4, 3)
    loader = SimpleNamespace(
        dataset=sequences, sampler=range(4), batch_size=4, collate_fn=np.column_stack
    )
    stream = jd.data.from_torch(loader, workers=2, batch_axes=1)
    np.testing.assert_array_equal(stream.batch(0, workers=[1]), [sequences[2:].T])


def step_in_bfloat16(form, loss, batch):
    trainer = form.execute(
        jd.all_reduce(optax.sgd(0.1)), loss, workers=1, compute_dtype=jnp.bfloat16
    )
    return trainer.step(trainer.init(jnp.ones(3)), batch)[1]


@in_every_form
def test_the_nodes_and_edges_of_a_graph_are_cast_although_their_numbers_differ(form):
    def loss(params, graph):
        assert graph["nodes"].dtype == graph["edges"].dtype == jnp.bfloat16
        return (graph["nodes"] @ params).mean() + (graph["edges"] @ params).mean()

    graph = {"nodes": np.ones((1, 4, 3), np.float32), "edges": np.ones((1, 8, 3), np.float32)}
    assert float(step_in_bfloat16(form, loss, graph)["loss"]) == 6


@in_every_form
def test_a_loss_in_mixed_precision_may_return_its_labels(form):
    def loss(params, batch):
        return (batch["x"] @ params).mean(), {"label": batch["label"]}

    batch = {"x": np.ones((1, 2, 3), np.float32), "label": np.int32([[7, 999]])}
    np.testing.assert_array_equal(step_in_bfloat16(form, loss, batch)["label"], [7, 999])


@pytest.mark.parametrize(
    ("axes", "message"),
    [
        ({"weight": None}, r"batch_axes names \['weight'\], and the batch holds \['weights', 'x', 'y'\]"),
        (1, r"gives the axis 1 to batch\['weights'\]"),
        (-1, "batch_axes=-1 where the batch is .*: expected 0"),
        ([0, None], r"batch_axes=\[0, None\] where the batch is"),
        ({"x": True}, "batch_axes=True where the batch is"),
    ],
)  # fmt: skip
@in_every_form
def test_axes_that_the_batch_does_not_have_are_rejected(form, axes, message):
    with pytest.raises(jd.Refused, match=message):
        trained(form, examples(), accumulate=2, batch_axes=axes)


def test_axes_are_a_prefix_of_any_pytree():
    batch = ((1.0, {"a": 2.0, "b": 3.0}), [4.0])
    assert broadcast_axes(0, batch) == [0] * 4
    assert broadcast_axes(((0, None), 0), batch) == [0, None, None, 0]
    assert broadcast_axes(((0, {"b": None}), None), batch) == [0, 0, None, None]
    assert broadcast_axes(None, batch) == [None] * 4


class Weighted(NamedTuple):
    x: float
    weights: float


def test_axes_follow_the_order_of_the_leaves():
    """JAX flattens a dict by its sorted keys, and every other node in the order of its entries."""
    entries = {"x": 1.0, "weights": {"b": 2.0, "a": 3.0}}
    for kind, expected in ((dict, [None, None, 0]), (OrderedDict, [0, None, None])):
        assert broadcast_axes({"weights": None}, kind(entries)) == expected
    assert broadcast_axes({"weights": None}, Weighted(1.0, 2.0)) == [0, None]
    assert broadcast_axes(Weighted(0, None), Weighted(1.0, 2.0)) == [0, None]


@pytest.mark.medium
@in_every_form
def test_a_batch_in_its_own_order_trains_as_any_other(form):
    ordered = OrderedDict((name, examples()[name]) for name in ("x", "y", "weights"))
    given = {"accumulate": 2, "batch_axes": {"weights": None}}
    jax.tree.map(
        np.testing.assert_array_equal,
        trained(form, ordered, **given),
        trained(form, examples(), **given),
    )


class Normed(nn.Module):
    @nn.compact
    def __call__(self, x, *, train):
        x = nn.BatchNorm(use_running_average=not train, momentum=0.99, dtype=jnp.float32)(x)
        return nn.Dense(1, dtype=jnp.float32)(x)


def normed(params, batch, key):
    variables = {"params": params, "batch_stats": batch["stats"]}
    out, new = Normed().apply(variables, batch["x"], train=True, mutable=["batch_stats"])
    return jnp.mean(jnp.square(out)), {"stats": new["batch_stats"]}


def running_mean(form, *, features=5, steps=400, **options):
    """The running mean after some steps, as the recipe of batch statistics keeps it."""
    variables = Normed().init(jax.random.key(0), np.zeros((1, features), np.float32), train=False)
    trainer = form.execute(jd.all_reduce(optax.sgd(1e-6)), normed, workers=2, **options)
    state, stats = trainer.init(variables["params"]), variables["batch_stats"]
    x = np.full((2, 8, features), 100.0, np.float32)
    for _ in range(steps):
        per_worker = jax.tree.map(lambda s: jnp.broadcast_to(s, (2, *s.shape)), stats)
        state, metrics = trainer.step(state, {"x": x, "stats": per_worker})
        stats = metrics["stats"]
    return float(stats["BatchNorm_0"]["mean"][0])


@pytest.mark.medium
@pytest.mark.parametrize("options", sample([{"compute_dtype": jnp.bfloat16}, {"accumulate": 4}]))
def test_running_statistics_are_neither_cast_nor_split(standard_promotion, options):
    expected = 100.0 * (1.0 - 0.99**400)  # 98.2; in bfloat16 it stands still at 64.5
    means = running_mean(SIMULATED, batch_axes={"stats": None}, **options)
    np.testing.assert_allclose(means, expected, rtol=1e-3)


@pytest.mark.medium
@pytest.mark.parametrize("features", sample([5, 8], [8]))
@in_every_form_with_workers
def test_statistics_that_come_back_in_aux_have_to_be_named(form, standard_promotion, features):
    """As many features as examples look like examples."""
    for options in ({"compute_dtype": jnp.bfloat16}, {"accumulate": 4}):
        with pytest.raises(jd.Refused, match=r"batch_axes=\{'(stats|NAME)': None\}"):
            running_mean(form, features=features, steps=1, **options)


def chosen(params, batch, key):
    return jnp.mean(params[batch["id"]]), {}


@pytest.mark.parametrize(
    ("ids", "value"),
    [
        (np.int64([[2**33 + 5], [1]]), 2**33 + 5),
        (np.uint64([[2**33 + 5], [1]]), 2**33 + 5),
        (np.int64([[-(2**31) - 1], [1]]), -(2**31) - 1),
    ],
)
@in_every_form
def test_ids_that_32_bits_do_not_hold_are_rejected_at_every_step(form, ids, value):
    trainer = form.execute(jd.all_reduce(optax.sgd(0.1)), chosen, workers=2)
    state, _ = trainer.step(trainer.init(jnp.zeros(8)), {"id": np.int64([[5], [1]])})
    with pytest.raises(
        jd.Refused, match=rf"batch\['id'\] holds {value}, which JAX truncates to (int32|uint32)"
    ):
        trainer.step(state, {"id": ids})
    with pytest.raises(jd.Refused, match=rf"holds {value}"):
        trainer.evaluate(state, lambda p, batch: p[batch["id"]].sum(), {"id": ids})
    with pytest.raises(jd.Refused, match=rf"holds {value}"):
        trainer.steps(state, {"id": ids[None]})


@in_every_form
def test_ids_of_64_bits_are_taken_where_jax_has_them(form, x64):
    trainer = form.execute(
        jd.all_reduce(optax.sgd(0.1)),
        lambda p, b, k: (p * (b["id"] % 7).sum().astype(p.dtype), {}),
        workers=1,
    )
    _, metrics = trainer.step(trainer.init(jnp.ones(())), {"id": np.int64([[2**33 + 5]])})
    assert float(metrics["loss"]) == (2**33 + 5) % 7


def test_resident_examples_with_such_ids_are_rejected():
    shards = [np.arange(4), np.arange(4, 8)]
    stream = jd.data.Stream({"id": np.arange(8) + 2**33}, shards, batch_size=2, seed=0)
    task = jd.tasks.Task(init=lambda key: jnp.ones(3), loss_fn=chosen, stream=stream)
    with pytest.raises(jd.Refused, match="holds 8589934599"):
        jd.Experiment(
            algorithm=jd.all_reduce(optax.sgd(0.1)), task=task, steps=1, workers=2, resident=True
        )
