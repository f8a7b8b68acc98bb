"""A state has the layouts of its parameters, and nothing large is replicated silently."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from jax import P
from jax.sharding import Mesh, NamedSharding

import jaxdist as jd
from jaxdist.execution.sharding import resize_in_place
from jaxdist.worker import move_shards

SGD = optax.sgd(0.1, momentum=0.5)
SIGN = jd.all_reduce(SGD, compressor=jd.compress.error_feedback(jd.compress.sign()))


def loss(params, batch, key):
    return sum(jnp.sum((x - batch.mean()) ** 2) for x in jax.tree.leaves(params)), {}


def trainer_of(algorithm, workers, sharding=None, **axes):
    devices = jax.devices()[: workers * math.prod(axes.values())]
    mesh = Mesh(np.reshape(devices, (workers, *axes.values())), ("worker", *axes))
    return jd.execute(algorithm, loss, workers=workers, mesh=mesh, sharding=sharding)


def shape(*sizes):
    return jax.ShapeDtypeStruct(sizes, jnp.float32)


def shard_shapes(tree):
    return [x.sharding.shard_shape(x.shape) for x in jax.tree.leaves(tree) if x.ndim > 1]


@pytest.mark.medium
def test_lists_and_fragments_take_the_layouts_of_parameters_of_equal_shape():
    algorithm = jd.streaming_diloco(SGD, SGD, period=2, fragments=jd.layers("", 2))
    layouts = {"a": P(None, None, "model"), "b": P(None, "model")}
    trainer = trainer_of(algorithm, 2, layouts, model=4)
    shared = trainer.abstract_state(dict.fromkeys("ab", shape(3, 64, 64))).shared
    assert shard_shapes(shared.params) == [(3, 64, 16), (3, 16, 64)]
    assert shard_shapes(shared.outer) == [(2, 64, 16), (2, 16, 64), (1, 64, 16), (1, 16, 64)]


@pytest.mark.parametrize("path", ["['token_embedding']", "['unknown']"])
def test_gpt_sharding_splits_a_large_array_whose_rows_the_devices_do_not_divide(path):
    assert jd.models.gpt_sharding(fsdp=2, model=4)(path, (50257, 768)) == P(None, ("fsdp", "model"))


@pytest.mark.medium
def test_a_large_replicated_array_is_named_once():
    trainer = trainer_of(jd.all_reduce(SGD), 2, {"a": P("model")}, model=4)
    params = dict.fromkeys("ab", shape(8192, 8192))
    named = r"0.54 GB .*params\['b'\] \(8192, 8192\) with 0.27 GB.*sharding="
    with pytest.warns(UserWarning, match=named):
        trainer.abstract_state(params)
    trainer.abstract_state(params)


@pytest.mark.medium
def test_a_flat_share_that_the_devices_do_not_divide_is_named_with_advice_that_works():
    params = shape(8192, 16384)
    with pytest.warns(UserWarning, match=r"second.* \(44739243,\).*workers x devices divides"):
        trainer_of(SIGN, 3, fsdp=2).abstract_state(params)
    trainer_of(SIGN, 4, fsdp=2).abstract_state(params)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "workers", "fsdp"),
    [
        (SIGN, 3, 2),
        (SIGN, 2, 4),
        (jd.lbfgs(memory=2), 3, 2),
        pytest.param(jd.sharded_all_reduce(optax.adagrad(0.1)), 3, 2, marks=pytest.mark.essential),
    ],
)
def test_a_resize_to_another_mesh_equals_that_on_the_host(monkeypatch, algorithm, workers, fsdp):
    before, after = trainer_of(algorithm, 4, fsdp=2), trainer_of(algorithm, workers, fsdp=fsdp)
    params = np.random.default_rng(0).normal(size=(64, 1024)).astype(np.float32)
    state = before.init(jax.device_put(params, NamedSharding(before.mesh, P("fsdp"))))
    for batch in np.arange(32, dtype=np.float32).reshape(2, 4, 4) / 16:
        state, _ = before.step(state, batch)
    expected = jd.resize(state, before, after).state
    monkeypatch.setattr(resize_in_place, "HOST_BYTES", 1024)
    monkeypatch.setattr("jaxdist.execution.resize.on_host", None)
    made = jd.resize(state, before, after, donate=True).state
    assert shard_shapes(made.shared.params) == [(64 // fsdp, 1024)]
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-6), made, expected)


@pytest.mark.medium
def test_the_shard_of_any_device_reaches_all_devices():
    where = NamedSharding(trainer_of(SIGN, 2, fsdp=2).mesh, P(None, "fsdp"))
    x = np.arange(8).reshape(2, 4) % 3 == 0
    for device, shard in enumerate(2 * np.split(x, 2, axis=1)):
        sent = move_shards._broadcast(where, jax.device_put(x, where), device)
        np.testing.assert_array_equal(sent, shard)


@pytest.mark.medium
@pytest.mark.parametrize(("workers", "fsdp"), [(4, 2), (3, 2), (1, 3)])
def test_an_array_keeps_its_values_on_any_other_mesh(workers, fsdp):
    x = np.arange(12 * 6 * 4, dtype=np.float32).reshape(12, 6, 4)
    source = NamedSharding(trainer_of(SIGN, 2, fsdp=2, model=2).mesh, P("worker", "model", "fsdp"))
    target = NamedSharding(trainer_of(SIGN, workers, fsdp=fsdp).mesh, P("worker", "fsdp"))
    made = move_shards.move_array(jax.device_put(x, source), target)
    assert made.sharding == target
    np.testing.assert_array_equal(made, x)


@pytest.mark.medium
@pytest.mark.parametrize("workers", sample([2, 4]))
@pytest.mark.parametrize(
    "spec", sample([P("model", "fsdp"), P(("fsdp", "model")), P("fsdp"), P(None, "model")]), ids=str
)
def test_any_model_looks_up_tokens_in_a_table_that_is_split_on_two_axes(spec, workers):
    draw = np.random.default_rng(0)
    table, tokens = draw.normal(size=(256, 64)), draw.integers(0, 256, (workers, 4, 16), np.int32)
    trainer = jd.execute(
        jd.local_sgd(optax.sgd(0.1), period=1),
        lambda table, tokens, key: (jnp.sum(table[tokens] ** 2) / 2, {}),
        workers=workers,
        mesh=jd.make_mesh((2, 2, 2), ("worker", "fsdp", "model")),
        sharding=lambda path, shape: spec if shape == table.shape else P(),
    )
    state, _ = trainer.step(trainer.init(table.astype(np.float32)), tokens)
    uses = np.bincount(tokens.ravel(), minlength=256)[:, None] / workers
    np.testing.assert_allclose(trainer.readout(state), table * (1 - 0.1 * uses), atol=1e-6)


@pytest.mark.medium
def test_the_rows_of_a_split_table_reach_their_examples_without_being_gathered():
    def loss(table, tokens):
        return jnp.sum(jnp.sin(jax.lax.with_sharding_constraint(table[tokens], P("fsdp", "model"))))

    trainer = jd.execute(
        jd.local_sgd(optax.sgd(0.1), period=2),
        loss,
        workers=2,
        mesh=jd.make_mesh((2, 2, 2), ("worker", "fsdp", "model")),
        sharding=lambda path, shape: P("model", "fsdp") if len(shape) == 2 else P(),
    )
    table = np.zeros((256, 64), np.float32)
    text = trainer.lower(table, np.zeros((2, 6, 10), np.int32)).compile().as_text()
    assert "f32[6,10,64]" not in text


def test_an_axis_for_tensor_parallelism_that_splits_nothing_gets_a_warning():
    trainer = trainer_of(jd.all_reduce(optax.sgd(0.1)), 1, fsdp=2, model=4)
    with pytest.warns(UserWarning, match=r"0.13 GB .* 4 devices along \['model'\].*'w'"):
        trainer.abstract_state({"w": jax.ShapeDtypeStruct((8192, 8192), jnp.float32)})


def test_an_optimizer_that_flattens_a_sharded_array_gets_a_warning():
    trainer = trainer_of(jd.all_reduce(optax.flatten(optax.sgd(0.1))), 2, fsdp=4)
    params = [jax.ShapeDtypeStruct((4096, 8192), jnp.float32)]
    with pytest.warns(UserWarning, match=r"\(4096, 8192\), as x.ravel.* 0.13 GB"):
        trainer.lower(params, np.ones((2, 4), np.float32))


def test_flattening_after_a_constraint_on_the_columns_gets_a_warning():
    def flatten_columns(x, _):
        return (
            jax.lax.with_sharding_constraint(x, P(None, "fsdp")).ravel().cumsum().reshape(x.shape)
        )

    optimizer = optax.stateless_with_tree_map(flatten_columns)
    trainer = trainer_of(jd.all_reduce(optimizer), 2, fsdp=4)
    with pytest.warns(UserWarning, match=r"\(4096, 8192\), as x.ravel"):
        trainer.lower([shape(4096, 8192)], np.ones((2, 4), np.float32))


@pytest.mark.parametrize("workers", [2, 4], ids=["one worker a group", "two workers a group"])
def test_chunks_as_wide_as_a_parameter_are_flattened_without_a_warning(workers, recwarn):
    algorithm = jd.all_reduce(SGD, compressor=jd.compress.chunked_top_k(64, chunk=8192))
    mesh = Mesh(np.reshape(jax.devices(), (2, 4)), ("worker", "fsdp"))
    trainer = jd.execute(algorithm, loss, workers=workers, mesh=mesh)
    trainer.lower([shape(4096, 8192)], np.ones((workers, 4), np.float32))
    assert [str(warning.message) for warning in recwarn] == []


def test_power_sgd_warns_of_the_factor_of_a_tall_table():
    trainer = trainer_of(jd.all_reduce(SGD, reducer=jd.compress.power_sgd(4)), 2, fsdp=4)
    with pytest.warns(UserWarning, match=r"power_sgd\(4\).* 0.16 GB"):
        trainer.lower([jax.ShapeDtypeStruct((10**7, 64), jnp.float32)], np.ones((2, 4), np.float32))


@pytest.mark.medium
@pytest.mark.parametrize(
    "old", [{"fsdp": 4}, {"model": 4, "sharding": {"w": P(None, "model")}}], ids=["fsdp", "model"]
)
def test_a_small_state_takes_the_layout_of_the_new_mesh_in_a_resize(old):
    before, after = (
        trainer_of(jd.all_reduce(SGD), 1, **old),
        trainer_of(jd.all_reduce(SGD), 2, fsdp=3),
    )
    weights = np.random.default_rng(0).normal(size=(96, 128)).astype(np.float32)
    state, _ = jd.resize(before.init({"w": weights}), before, after)
    assert {x.addressable_shards[0].data.shape for x in jax.tree.leaves(state.shared)} == {
        (32, 128)
    }
    np.testing.assert_array_equal(after.readout(state)["w"], weights)


@pytest.mark.medium
@pytest.mark.parametrize(("workers", "rows"), sample([(2, 4), (4, 2), (2, 1)]))
def test_a_loss_takes_its_labels_from_the_logits_of_a_tied_table(workers, rows):
    def tied(table, tokens, key):
        logits = table[tokens] @ table.T
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, ::-1]).mean(), {}

    draw = np.random.default_rng(0)
    table = draw.normal(0, 0.2, (132, 72)).astype(np.float32)
    tokens = draw.integers(0, 132, (workers, rows, 6), np.int32)
    mesh = jd.make_mesh((2, 2, 2), ("worker", "fsdp", "model"))
    algorithm = jd.local_sgd(optax.sgd(1.0), period=1)
    trainer = jd.execute(algorithm, tied, workers=workers, mesh=mesh, sharding=P("model", "fsdp"))
    state, _ = trainer.step(trainer.init(table), tokens)
    gradient, _ = jax.jit(jax.grad(tied, has_aux=True))(table, tokens.reshape(-1, 6), None)
    np.testing.assert_allclose(trainer.readout(state), table - gradient, atol=1e-6)
