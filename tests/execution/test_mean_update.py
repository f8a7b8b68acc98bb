"""Methods that need only the mean gradient: workers that share a device take one gradient together."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from support.call_forms import SIMULATED, in_every_form_with_workers

import jaxdist as jd
from jaxdist.algorithms.base import MeanUpdate
from jaxdist.execution.sharding.state_sharding import default_mesh
from jaxdist.utils import keys as keys_of

ROWS, COLUMNS, EXAMPLES = 6, 5, 4
BY_MEAN = {
    "all_reduce": lambda: jd.all_reduce(optax.sgd(0.1, momentum=0.9)),
    "sharded_all_reduce": lambda: jd.sharded_all_reduce(optax.sgd(0.1, momentum=0.9)),
    "delayed": lambda: jd.delayed(optax.sgd(0.1, momentum=0.9), delay=1),
}
GOSSIP = {"gossip": lambda: jd.gossip(optax.sgd(0.1), jd.topology.ring(8))}


def loss(params, batch, key):
    """Every worker draws noise of its own, so that keys count."""
    noise = 0.1 * jax.random.normal(key, (COLUMNS,), batch.dtype)
    return jnp.mean((batch @ params["w"] + (params["b"] - noise)[None]) ** 2), {}


def params():
    draw = np.random.default_rng(0).normal
    return {"w": jnp.float32(draw(size=(ROWS, COLUMNS))), "b": jnp.zeros(COLUMNS)}


def batches(steps, workers=8):
    draw = np.random.default_rng(1).normal(size=(steps, workers, EXAMPLES, ROWS))
    return (draw * np.linspace(0.2, 1.5, workers)[:, None, None]).astype(np.float32)


def trainer(form, algorithm, devices, **how):
    mesh = default_mesh(8, jax.devices()[:devices])
    return form.execute(algorithm, loss, workers=8, mesh=mesh, **how)


def end(made, count=5):
    state, metrics = made.init(params()), None
    for batch in batches(count):
        state, metrics = made.step(state, batch)
    return jax.tree.map(np.asarray, (made.readout(state), metrics))


def each_its_own(algorithm):
    """The same method, whose workers take a gradient each."""
    return algorithm._replace(update=lambda *args, **given: algorithm.update(*args, **given))


SHARED = [(parts, d, method) for parts in (1, 2) for d in (1, 2, 8) for method in BY_MEAN]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("accumulate", "devices", "method"),
    sample(SHARED, [(2, 2, "all_reduce")]),
)
@in_every_form_with_workers
def test_one_shared_gradient_gives_the_step_of_per_worker_gradients(
    form, method, devices, accumulate
):
    algorithm = BY_MEAN[method]()
    assert isinstance(algorithm.update, MeanUpdate)
    together = end(trainer(form, algorithm, devices, accumulate=accumulate, metrics="workers"))
    alone = end(trainer(form, each_its_own(algorithm), 8, accumulate=accumulate, metrics="workers"))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4), together, alone)
    losses = together[1]["workers"]["loss"]
    assert len({*losses.tolist()}) == 8, "each worker's own loss is reported"


@pytest.mark.parametrize("method", sample([*BY_MEAN, *GOSSIP], ["all_reduce", "gossip"]))
@in_every_form_with_workers
def test_gradients_of_all_workers_are_in_memory_only_where_they_are_needed(form, method):
    made = trainer(form, (BY_MEAN | GOSSIP)[method](), 1)
    text = made.lower(params(), batches(1)[0]).as_text()
    of_each = f"tensor<8x{ROWS}x{COLUMNS}xf32>"
    assert (of_each in text) == (method in GOSSIP)


@pytest.mark.medium
@pytest.mark.parametrize("method", sample(BY_MEAN, ["delayed"]))
@pytest.mark.parametrize("devices", sample([1, 4, 8], [4]))
@in_every_form_with_workers
def test_the_norm_of_a_method_that_steps_along_the_mean_is_that_of_the_mean(form, method, devices):
    made = trainer(form, BY_MEAN[method](), devices, gradient_norm=True)
    state = made.init(params())
    point = made.gradient_at(state)
    keys = [jax.random.fold_in(jax.random.fold_in(keys_of.key(0), 0), i) for i in range(8)]
    grads = [
        jax.grad(lambda p, i=i: loss(p, batches(1)[0][i], keys[i])[0])(
            jax.tree.map(lambda x, i=i: x[i], point)
        )
        for i in range(8)
    ]
    mean = jax.tree.map(lambda *x: np.mean(x, 0), *grads)
    expected = np.sqrt(sum(np.sum(np.square(x)) for x in jax.tree.leaves(mean)))
    _, metrics = made.step(state, batches(1)[0])
    np.testing.assert_allclose(metrics["gradient_norm"], expected, rtol=1e-5)


@pytest.mark.medium
@pytest.mark.parametrize("devices", sample([1, 4, 8], [4]))
@in_every_form_with_workers
def test_the_norm_of_any_other_method_is_that_of_each_worker(form, devices):
    made = trainer(form, GOSSIP["gossip"](), devices, gradient_norm=True, metrics="workers")
    batch, expected = batches(1)[0], []
    for i in range(8):
        key = jax.random.fold_in(jax.random.fold_in(keys_of.key(0), 0), i)
        grads = jax.grad(lambda p, i=i, key=key: loss(p, batch[i], key)[0])(params())
        expected.append(np.sqrt(sum(np.sum(np.square(x)) for x in jax.tree.leaves(grads))))
    _, metrics = made.step(made.init(params()), batch)
    np.testing.assert_allclose(metrics["workers"]["gradient_norm"], expected, rtol=1e-5)


@pytest.mark.parametrize("method", sample(BY_MEAN, ["all_reduce"]))
@pytest.mark.parametrize("devices", sample([1, 2, 8], [2, 8]))
def test_a_non_finite_gradient_is_attributed_to_the_worker_with_a_non_finite_loss(method, devices):
    def root(params, batch, key):
        return jnp.sqrt(jnp.sum(batch * params["w"] ** 2)) + jnp.sum(params["b"] ** 2), {}

    mesh = default_mesh(8, jax.devices()[:devices])
    made = jd.execute(BY_MEAN[method](), root, workers=8, mesh=mesh, finite=True)
    batch = np.ones(8, np.float32)
    batch[5] = 0  # the root of nothing has no slope
    _, metrics = made.step(made.init({"w": jnp.ones(3), "b": jnp.ones(3)}), batch)
    expected = np.ones((8, 3), bool)
    expected[5, 2] = False  # the leaves are b, w
    np.testing.assert_array_equal(metrics["finite"], expected)


@pytest.mark.medium
def test_large_numbers_are_finite():
    def steep(params, batch, key):
        return 1e30 * jnp.sum(params["w"]) * batch, {}

    mesh = default_mesh(8, jax.devices()[:1])
    made = jd.execute(jd.all_reduce(optax.sgd(0.1)), steep, workers=8, mesh=mesh, finite=True)
    _, metrics = made.step(made.init({"w": jnp.ones(3)}), np.ones(8, np.float32))
    assert metrics["finite"].all()


def test_a_mean_of_gradients_at_unlike_points_is_rejected():
    gossip = GOSSIP["gossip"]()
    wrong = gossip._replace(update=MeanUpdate(gossip.update))
    made = trainer(SIMULATED, wrong, 1)
    state = made.init(params())
    with pytest.raises(jd.Refused, match="the same parameters for all workers"):
        made.step(state, batches(1)[0])


def test_the_error_names_the_unlike_points_where_the_parameters_are_shared():
    def shifted(state):
        return jax.tree.map(lambda x: x + jd.worker.index().astype(x.dtype), state.shared.params)

    made = trainer(SIMULATED, jd.all_reduce(optax.sgd(0.1))._replace(gradient_at=shifted), 1)
    state = made.init(params())
    with pytest.raises(jd.Refused, match="the same parameters for all workers"):
        made.step(state, batches(1)[0])
