"""The gradients of a scan over layers are sent layer by layer, and arrive as they would have."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.extend.core import jaxprs_in_params
from jax.sharding import Mesh
from trajectories import mesh_of

import jaxdist as jd
from jaxdist.algorithms.base import bytes_sent
from jaxdist.execution import compiler_options, program
from jaxdist.jaxprs.editing import remove_dead_code
from jaxdist.jaxprs.traversal import walk_equations

W, LAYERS, WIDTH, RATE = 4, 4, 8, 0.1
DRAW = np.random.default_rng(0)
# Four workers divide the layers too. `shift` is the same in all layers, so its gradient is carried.
START = {"w": DRAW.normal(size=(LAYERS, WIDTH, WIDTH)) / 3, "shift": DRAW.normal(size=WIDTH)}
BATCHES = DRAW.normal(size=(2, W, 3, WIDTH))


def model(params, x):
    def layer(h, w):
        return jnp.tanh(h @ w + params["shift"][None]), None

    return jax.lax.scan(layer, x, params["w"])[0]


def trainer_of(
    apply=model,
    *,
    algorithm=jd.sharded_all_reduce,
    devices=W,
    compressor=None,
    mesh=None,
    **options,
):
    return jd.execute(
        algorithm(optax.sgd(RATE), compressor=compressor),
        lambda params, x, key: (jnp.sum(apply(params, x) ** 2) / 2, {}),
        workers=W,
        mesh=mesh or mesh_of(devices),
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


def scattered(program, loops=0, kind="reduce_scatter"):
    """For each collective of a kind the number of scans around it, and the type of its operand."""
    for equation in program.eqns:
        if equation.primitive.name == kind:
            yield loops, equation.invars[0].aval.dtype.name, equation.invars[0].aval.shape
        for inner in jaxprs_in_params(equation.params):
            yield from scattered(inner, loops + (equation.primitive.name == "scan"), kind)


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


@pytest.fixture
def on_gpus(monkeypatch):
    monkeypatch.setattr(compiler_options, "get_platform", lambda mesh: "gpu")


def trace_all_reduce(apply=model, *, tuned=True, algorithm=jd.all_reduce, **options):
    """The step without its dead code."""
    trainer = trainer_of(apply, algorithm=algorithm, metrics="workers", **options)
    step = program.build(trainer.spec, trainer.mesh, tuned=tuned).step
    traced = jax.make_jaxpr(step)(trainer.abstract_state(START), np.float32(BATCHES[0]))
    return remove_dead_code(traced)[0].jaxpr


def count_sums_in_scans(step):
    return sum(loops for loops, *_ in scattered(step, kind="psum"))


@pytest.mark.parametrize("name", MODELS)
def test_gpus_sum_each_layer_inside_the_backward_pass(on_gpus, name):
    step = trace_all_reduce(MODELS[name], finite=True)
    sums = sorted(scattered(step, kind="psum"))
    assert sums == [(0, "float32", (WIDTH,)), (1, "float32", (WIDTH, WIDTH))]


@pytest.mark.parametrize(
    ("platform", "options", "count"),
    [
        ("gpu", {"devices": 2}, 1),
        ("gpu", {"tuned": False}, 0),
        ("cpu", {"overlap": True}, 0),
        ("tpu", {}, 0),
        ("tpu", {"overlap": True}, 1),
    ],
)
def test_an_all_reduce_moves_only_where_it_can_overlap(monkeypatch, platform, options, count):
    monkeypatch.setattr(compiler_options, "get_platform", lambda mesh: platform)
    assert count_sums_in_scans(trace_all_reduce(**options)) == count


@pytest.mark.parametrize("name", MODELS)
def test_the_backward_pass_stacks_only_the_sum_and_not_the_own_gradient_too(on_gpus, name):
    step = trace_all_reduce(MODELS[name], finite=True, gradient_norm=True)
    (backward,) = (x for x in walk_equations(step) if x.params.get("reverse"))
    assert [x.aval.shape for x in backward.outvars].count(START["w"].shape) == 1


def test_an_all_reduce_stays_if_the_own_gradient_is_needed_afterwards(on_gpus):
    def with_own_gradient(inner, compressor):
        algorithm = jd.gossip(inner, jd.topology.ring(W))

        def update(grads, state, **extra):
            mixed = jax.tree.map(jnp.add, grads, jd.worker.mean(grads))
            return algorithm.update(mixed, state, **extra)

        return algorithm._replace(update=update)

    step = trace_all_reduce(algorithm=with_own_gradient)
    assert (0, "float32", START["w"].shape) in scattered(step, kind="psum")


@pytest.mark.medium
@pytest.mark.parametrize("layout", ["plain", "lanes", "fsdp", "examples"])
def test_the_steps_of_an_all_reduce_by_layer_are_those_of_the_mean_gradient(x64, on_gpus, layout):
    mesh = mesh_of(2 if layout == "lanes" else W)
    if layout in ("fsdp", "examples"):
        mesh = Mesh(np.reshape(jax.devices(), (W, 2)), ("worker", layout))
    trainer = trainer_of(algorithm=jd.all_reduce, mesh=mesh, finite=True)
    state, _ = trainer.steps(trainer.init(START), BATCHES)
    for name, x in by_numpy(START, BATCHES).items():
        np.testing.assert_allclose(trainer.readout(state)[name], x, rtol=1e-10)


@pytest.mark.medium
def test_a_gradient_that_is_not_finite_in_one_layer_is_blamed_on_its_worker(on_gpus):
    def with_root(params, x):
        def layer(h, w):
            # The derivative of the root is infinite where the worker's first number is that of the layer.
            return h + jnp.sqrt(jnp.abs(w[0, 0] - x[0, 0])) + params["shift"][None], None

        return jax.lax.scan(layer, x, params["w"])[0] @ jnp.ones((WIDTH, WIDTH))

    params = jax.tree.map(np.float32, START)
    batch = np.float32(BATCHES[0])
    batch[2, 0, 0] = params["w"][1, 0, 0]
    trainer = trainer_of(with_root, algorithm=jd.all_reduce, finite=True, allow="split_batch")
    _, metrics = trainer.step(trainer.init(params), batch)
    assert np.argwhere(~np.asarray(metrics["finite"])).tolist() == [[2, 2]]  # the loss, shift, w


@pytest.mark.medium
def test_the_shares_of_spread_examples_are_gathered_inside_the_backward_pass(x64, on_gpus):
    width = 256  # Smaller arrays are not sent in shares.
    start = {"w": DRAW.normal(size=(3, width, width)) / 16, "shift": DRAW.normal(size=width)}
    batch = DRAW.normal(size=(W, 2, width))
    mesh = Mesh(np.reshape(jax.devices(), (W, 2)), ("worker", "examples"))
    trainer = trainer_of(algorithm=jd.all_reduce, mesh=mesh)
    transfers = jd.audit.inspect(trainer.lower(start, batch)).transfers
    assert [x.times for x in transfers if x.kind == "all_gather" and x.bytes > 10_000] == [3]

    plain = trainer_of(algorithm=jd.all_reduce, reproducible=True)
    results = [x.readout(x.step(x.init(start), batch)[0])["w"] for x in (trainer, plain)]
    np.testing.assert_allclose(*results, atol=1e-10)
