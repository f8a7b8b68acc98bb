"""With every optimizer that optax offers, data parallelism equals a plain loop on the whole batch."""

import inspect
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from optax import contrib

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion", "x64")

RNG = np.random.default_rng(0)
START = {"kernel": RNG.normal(size=(3, 2)), "bias": RNG.normal(size=2)}
BATCHES = RNG.normal(size=(4, 2, 5, 3))
SGD = optax.sgd(0.1)


def has_learning_rate(function):
    return (
        inspect.isfunction(function) and "learning_rate" in inspect.signature(function).parameters
    )


# A later version of optax adds its optimizers by itself.
OPTIMIZERS = {
    name: partial(function, learning_rate=0.1)
    for module in (optax, contrib)
    for name, function in vars(module).items()
    if has_learning_rate(function) and not name.startswith(("_", "scale_by"))
} | {
    "nadam": partial(optax.nadam, 0.1),
    "nadamw": partial(optax.nadamw, 0.1),
    "noisy_sgd": partial(optax.noisy_sgd, 0.1, key=0),
    "polyak_sgd": optax.polyak_sgd,
    "mechanize": partial(contrib.mechanize, SGD),
    "sam": partial(contrib.sam, SGD, optax.chain(contrib.normalize(), SGD)),
    "schedule_free": partial(contrib.schedule_free, SGD, 0.1),
    "MultiSteps": partial(optax.MultiSteps, SGD, 2),
}
# dpsgd needs the gradient of each example, and sophia the second derivative of a worker's own loss; see
# test_extra_arguments.py. optax has deprecated the third.
for name in ("dpsgd", "sophia", "optimistic_adam"):
    OPTIMIZERS.pop(name, None)


def loss_fn(params, x):
    return jnp.mean(jnp.tanh(x @ params["kernel"] + params["bias"][None]) ** 2)


def train(algorithm, loss_fn, params):
    trainer = jd.execute(algorithm, loss_fn, workers=2)
    state = trainer.init(params)
    for batch in BATCHES:
        state, _ = trainer.step(state, batch)
    return trainer.readout(state)


def train_plain(optimizer, params):
    @jax.jit
    def step(params, state, x):
        value, grads = jax.value_and_grad(loss_fn)(getattr(params, "fast", params), x)
        extra = dict(value=value, grad=grads, value_fn=partial(loss_fn, x=x))
        if isinstance(state, contrib.SAMState):  # It rejects the arguments that it does not use.
            extra = {}
        updates, state = optax.with_extra_args_support(optimizer).update(
            grads, state, params, **extra
        )
        return optax.apply_updates(params, updates), state

    state = optimizer.init(jax.tree.map(jnp.asarray, params))
    for batch in BATCHES:
        params, state = step(params, state, batch.reshape(-1, 3))
    return params


def assert_close(actual, expected):
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-9), actual, expected)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(OPTIMIZERS))
@pytest.mark.essential
def test_all_reduce_equals_a_plain_loop(name):
    optimizer = OPTIMIZERS[name]()
    with jax.numpy_rank_promotion("allow"):
        assert_close(train(jd.all_reduce(optimizer), loss_fn, START), train_plain(optimizer, START))


@pytest.mark.parametrize("wrap", [jd.all_reduce, partial(jd.local_sgd, period=1)])
def test_lookahead_trains_fast_and_slow_parameters(wrap):
    optimizer = optax.lookahead(optax.sgd(0.1, momentum=0.5), sync_period=3, slow_step_size=0.5)
    params = optax.LookaheadParams.init_synced(jax.tree.map(jnp.asarray, START))
    trained = train(wrap(optimizer), lambda params, x: loss_fn(params.fast, x), params)
    assert_close(trained, train_plain(optimizer, params))


def test_lookahead_without_its_parameters_is_told_how_to_start():
    with pytest.raises(jd.Refused, match=r"LookaheadParams.init_synced\(params\)"):
        train(jd.all_reduce(optax.lookahead(SGD, 3, 0.5)), loss_fn, START)


def test_lookahead_needs_a_clone_of_an_nnx_module():
    model = nnx.Linear(3, 2, rngs=nnx.Rngs(0))
    nnx.update(model, jax.tree.map(jnp.asarray, START))
    optimizer = optax.lookahead(SGD, 3, 0.5)
    train_module = partial(
        train, jd.all_reduce(optimizer), lambda params, x: jnp.mean(jnp.tanh(params.fast(x)) ** 2)
    )
    with pytest.raises(jd.Refused, match=r"nnx.clone\(model\)"):
        train_module(optax.LookaheadParams.init_synced(model))

    trained = train_module(optax.LookaheadParams(model, nnx.clone(model)))
    expected = train_plain(optimizer, optax.LookaheadParams.init_synced(START))
    assert_close(trained.slow.kernel[...], expected.slow["kernel"])
