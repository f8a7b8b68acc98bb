"""An EMA of another training continues in a trainer, and the norms of a step are those of optax."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from flax import nnx
from jax.sharding import PartitionSpec as P
from stand_ins.user_meshes import BATCH, PARAMS, TYPES, loss_fn, make_mesh, place

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")

SGD = optax.sgd(0.1)
EMA = jax.tree.map(lambda x: 0.5 * x + 1, PARAMS)
ROWS = jax.tree.map(lambda x: x[:8], BATCH)
REPEATED = jax.tree.map(lambda x: np.concatenate([x] * 4), ROWS)  # An exchange changes nothing.
ON_AXIS = {"worker_axis": "data", "workers": 4}
FORMS = {
    "plain": (jd.all_reduce(SGD), {}),
    "gossip": (jd.gossip(SGD, jd.topology.ring(4)), ON_AXIS),
    "zero": (jd.sharded_all_reduce(SGD), ON_AXIS),
    "diloco": (jd.diloco(SGD, optax.sgd(1.0), period=1), ON_AXIS),
    "push_sum": (jd.push_sum(SGD, jd.topology.ring(4)), ON_AXIS),
    "personal": (jd.all_reduce(SGD), {"personal": "down", **ON_AXIS}),
}


def decay(step):
    return step / (1.0 + step)


def assert_close(tree, expected, atol=1e-6):
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=atol), tree, expected)


def check_continued(trainer, put=lambda tree: tree):
    state = trainer.init(put(PARAMS), step=3, ema=put(EMA))
    assert_close(trainer.readout(state), EMA)
    state, _ = trainer.step(state, REPEATED)

    params = optax.tree.add_scale(PARAMS, -0.1, jax.grad(loss_fn)(PARAMS, ROWS))
    assert_close(trainer.unpack(state).params, params)
    assert_close(trainer.readout(state), optax.incremental_update(params, EMA, 1 - decay(3)))


@pytest.mark.medium
@pytest.mark.parametrize("name", sample(FORMS, ["plain", "gossip", "personal"]))
def test_an_ema_continues_with_the_decay_of_its_step(name):
    algorithm, options = FORMS[name]
    check_continued(jd.execute(jd.averaged(algorithm, decay=decay), loss_fn, **options))


@pytest.mark.slow
@pytest.mark.parametrize("kind", TYPES)
@pytest.mark.parametrize("name", ["plain", "diloco"])
def test_an_ema_may_be_sharded(kind, name):
    mesh = make_mesh(kind, data=4, fsdp=2)
    algorithm, options = FORMS[name]
    trainer = jd.execute(jd.averaged(algorithm, decay=decay), loss_fn, mesh=mesh, **options)
    check_continued(trainer, lambda tree: place(tree, mesh, P("fsdp")))


@pytest.mark.medium
def test_the_clients_of_a_pool_all_get_the_ema_of_their_personal_parameters():
    algorithm = jd.averaged(jd.federated(SGD, local_steps=1, clients=8), decay=0.5)
    trainer = jd.execute(algorithm, loss_fn, personal="down", workers=4)
    assert_close(trainer.readout(trainer.init(PARAMS, step=30, ema=EMA)), EMA)


@pytest.mark.medium
@pytest.mark.parametrize("has_statistics", [False, True])
def test_an_ema_may_lack_the_state_of_the_model_and_the_name_of_its_collection(has_statistics):
    model = {"params": {"w": 1.0, "base": 2.0}, "stats": np.float32([3, np.inf])}
    ema = {"params": {"w": 5.0, "base": 2.0}, "stats": np.float32([7, np.inf])}
    algorithm = jd.averaged(jd.all_reduce(SGD), decay=0.5)
    trainer = jd.execute(algorithm, loss_fn, mutable="stats", frozen="params/base", workers=2)
    state = trainer.init(model, ema=ema if has_statistics else ema["params"])
    assert_close(trainer.readout(state), ema if has_statistics else ema | {"stats": model["stats"]})
    assert_close(trainer.unpack(state).params, model)


@pytest.mark.medium
@pytest.mark.parametrize("give", [lambda x: x, lambda x: nnx.state(x, nnx.Param)])
def test_the_ema_of_a_module_is_a_module_or_its_state(give):
    model, ema = (
        nnx.Sequential(
            nnx.Linear(2, 2, rngs=rngs), nnx.BatchNorm(2, rngs=rngs), nnx.Dropout(0.1, rngs=rngs)
        )
        for rngs in (nnx.Rngs(0), nnx.Rngs(1))
    )
    trainer = jd.execute(jd.averaged(jd.all_reduce(SGD), decay=0.5), loss_fn)
    readout = trainer.readout(trainer.init(model, ema=give(ema)))
    assert_close(nnx.state(readout, nnx.Param), nnx.state(ema, nnx.Param), atol=0)


def test_an_ema_in_float32_keeps_its_bits_beside_weights_in_bfloat16():
    trainer = jd.execute(jd.averaged(jd.all_reduce(SGD), decay=0.5), loss_fn)
    state = trainer.init(jnp.ones(2, jnp.bfloat16), ema=np.float32([1.001, 2]))
    assert any(np.array_equal(x, np.float32([1.001, 2])) for x in jax.tree.leaves(state))


@pytest.mark.parametrize(
    ("has_ema", "ema", "message"),
    [
        (False, EMA, r"keeps no average of the weights; write jd.averaged\("),
        (True, {"up": EMA["up"]}, "ema lacks 'down'"),
        (True, {**EMA, "more": 1.0}, "ema has 'more', which the model has not"),
        (True, jax.tree.map(np.transpose, EMA), r"ema at down is float32\[16, 32\], and not"),
    ],
)
def test_an_ema_that_does_not_fit_is_rejected(has_ema, ema, message):
    algorithm = jd.averaged(jd.all_reduce(SGD), decay=0.5) if has_ema else jd.all_reduce(SGD)
    with pytest.raises(jd.Refused, match=message):
        jd.execute(algorithm, loss_fn).init(PARAMS, ema=ema)


@pytest.mark.medium
@pytest.mark.parametrize("name", sample(FORMS, ["plain", "zero"]))
def test_the_norms_are_those_of_the_trained_weights_and_their_update(name):
    algorithm, options = FORMS[name]
    algorithm = jd.averaged(algorithm, decay=0.5)
    trainer = jd.execute(algorithm, loss_fn, parameter_norms=True, **options)
    _, metrics = trainer.step(trainer.init(PARAMS), REPEATED)
    updates = optax.tree.scale(-0.1, jax.grad(loss_fn)(PARAMS, ROWS))
    expected = [*map(optax.tree.norm, (optax.apply_updates(PARAMS, updates), updates))]
    np.testing.assert_allclose(
        [metrics["parameter_norm"], metrics["update_norm"]], expected, rtol=1e-5
    )
