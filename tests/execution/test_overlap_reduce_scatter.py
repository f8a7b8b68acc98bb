"""The gradients of a scan over layers are sent layer by layer, and arrive as they would have."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.extend.core import jaxprs_in_params
from trajectories import mesh_of

import jaxdist as jd
from jaxdist.algorithms.base import bytes_sent

W, LAYERS, WIDTH, RATE = 4, 4, 8, 0.1
DRAW = np.random.default_rng(0)
# Four workers divide the layers too. `shift` is the same in all layers, so its gradient is carried.
START = {"w": DRAW.normal(size=(LAYERS, WIDTH, WIDTH)) / 3, "shift": DRAW.normal(size=WIDTH)}
BATCHES = DRAW.normal(size=(2, W, 3, WIDTH))


def model(params, x):
    def layer(h, w):
        return jnp.tanh(h @ w + params["shift"][None]), None

    return jax.lax.scan(layer, x, params["w"])[0]


def trainer_of(apply=model, *, devices=W, compressor=None, **options):
    return jd.execute(
        jd.sharded_all_reduce(optax.sgd(RATE), compressor=compressor),
        lambda params, x, key: (jnp.sum(apply(params, x) ** 2) / 2, {}),
        workers=W,
        mesh=mesh_of(devices),
        bucket_bytes=0,
        **options,
    )


def by_numpy(params, batches):
    w, shift = params["w"], params["shift"]
    for batch in batches:
        hidden = [batch.reshape(-1, WIDTH)]
        for matrix in w:
            hidden.append(np.tanh(hidden[-1] @ matrix + shift))
        slope, of_w, of_shift = hidden[-1] / W, np.zeros_like(w), 0
        for layer in reversed(range(LAYERS)):
            slope = slope * (1 - hidden[layer + 1] ** 2)
            of_w[layer], of_shift = hidden[layer].T @ slope, of_shift + slope.sum(0)
            slope = slope @ w[layer].T
        w, shift = w - RATE * of_w, shift - RATE * of_shift
    return {"w": w, "shift": shift}


def scattered(program, loops=0):
    """For each reduce-scatter the number of scans around it, and the type of its operand."""
    for equation in program.eqns:
        if equation.primitive.name == "reduce_scatter":
            yield loops, equation.invars[0].aval.dtype.name, equation.invars[0].aval.shape
        for inner in jaxprs_in_params(equation.params):
            yield from scattered(inner, loops + (equation.primitive.name == "scan"))


MODELS = {
    "plain": model,
    "jitted": jax.jit(model),
    "jitted twice": jax.jit(lambda *x: jax.jit(model)(*x)),
}


@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize(("summed", "dtype"), [(None, "float32"), (jnp.bfloat16, "bfloat16")])
def test_each_layer_is_sent_inside_the_backward_pass(name, summed, dtype):
    compressor = summed and jd.compress.cast(summed, summed=True)
    trainer = trainer_of(MODELS[name], compressor=compressor, finite=True)
    step = jax.make_jaxpr(trainer.compiled)(trainer.abstract_state(START), np.float32(BATCHES[0]))
    assert sorted(scattered(step.jaxpr)) == [(0, dtype, (WIDTH,)), (1, dtype, (WIDTH, WIDTH))]


@pytest.mark.medium
@pytest.mark.parametrize(
    "options",
    [{}, {"apply": MODELS["jitted twice"], "finite": True}, {"devices": 2}, {"reproducible": True}],
    ids=["plain", "jitted", "lanes", "reproducible"],
)
def test_the_steps_are_those_of_the_mean_gradient(x64, options):
    trainer = trainer_of(**options)
    state, _ = trainer.steps(trainer.init(START), BATCHES)
    for name, x in by_numpy(START, BATCHES).items():
        np.testing.assert_allclose(trainer.readout(state)[name], x, rtol=1e-10)


def test_the_layers_together_send_the_declared_bytes():
    trainer = trainer_of(metrics="workers")
    params = jax.tree.map(np.float32, START)
    transfers = jd.audit.inspect(trainer.lower(params, np.float32(BATCHES[0]))).transfers
    assert max(x.times for x in transfers) == LAYERS
    sent = sum(x.bytes * x.times for x in transfers)
    assert sent == bytes_sent(trainer.algorithm, params, 0, workers=W)
