"""Optax optimizers that need the loss beside its gradient: the steps of a plain loop, or refused by name."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample

import jaxdist as jd

W = 2
ASCENT = optax.chain(optax.contrib.normalize(), optax.sgd(0.05))
SAM = optax.contrib.sam(optax.sgd(0.1), ASCENT, opaque_mode=True)
OPTIMIZERS = {
    "lbfgs": optax.lbfgs(),
    "backtracking": optax.chain(
        optax.sgd(1.0), optax.scale_by_backtracking_linesearch(max_backtracking_steps=10)
    ),
    "polyak": optax.polyak_sgd(),
    "momo": optax.contrib.momo(0.1),
    "plateau": optax.chain(optax.sgd(0.1), optax.contrib.reduce_on_plateau(0.5, 1)),
    "sam": SAM,
    "sam in a chain": optax.chain(optax.clip(10.0), SAM),
    "sophia": optax.contrib.sophia(0.1),
}
TARGETS = np.float32([[1.0, -2.0, 0.5], [-1.0, 3.0, 2.0]])


def loss(params, target, key=None):
    return jnp.sum(jnp.array([1.0, 3.0, 9.0]) * (params - target) ** 2), {}


def plain_loop(optimizer, target, *, steps):
    """What the documentation of optax writes for one worker."""

    def of(params):
        return loss(params, target)[0]

    @jax.jit
    def step(params, state):
        value, grad = jax.value_and_grad(of)(params)
        names = {"value": value, "grad": grad, "value_fn": of}
        if "sam" in name:
            names = {"grad_fn": jax.grad(lambda params, _: of(params))}
        if name == "sophia":
            names = {"obj_fn": of}
        updates, state = optax.with_extra_args_support(optimizer).update(
            grad, state, params, **names
        )
        return optax.apply_updates(params, updates), state

    name = next(name for name, of_name in OPTIMIZERS.items() if of_name is optimizer)
    params, state = jnp.zeros(3), optimizer.init(jnp.zeros(3))
    for _ in range(steps):
        params, state = step(params, state)
    return params


@pytest.mark.medium
@pytest.mark.parametrize("devices", sample([1, 2], [1]))
@pytest.mark.parametrize("name", sample(OPTIMIZERS, [*OPTIMIZERS][:2]))
def test_a_local_optimizer_takes_the_steps_of_a_plain_loop(standard_promotion, name, devices):
    mesh = jax.sharding.Mesh(np.array(jax.devices()[:devices]), ("worker",))
    trainer = jd.execute(jd.local_sgd(OPTIMIZERS[name], period=100), loss, workers=W, mesh=mesh)
    state = trainer.init(jnp.zeros(3))
    for _ in range(4):
        state, _ = trainer.step(state, TARGETS)
    expected = [plain_loop(OPTIMIZERS[name], target, steps=4) for target in TARGETS]
    np.testing.assert_allclose(trainer.gradient_at(state), expected, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("name", sample([*OPTIMIZERS][:-1], ["sam"]))
def test_an_optimizer_for_all_workers_takes_the_steps_of_one_with_all_data(
    standard_promotion, name
):
    trainer = jd.execute(jd.all_reduce(OPTIMIZERS[name]), loss, workers=W)
    state = trainer.init(jnp.zeros(3))
    for _ in range(4):
        state, _ = trainer.step(state, np.stack([TARGETS[0]] * W))
    expected = plain_loop(OPTIMIZERS[name], TARGETS[0], steps=4)
    np.testing.assert_allclose(trainer.readout(state), expected, rtol=1e-4, atol=1e-5)


VISIBLE = optax.contrib.sam(optax.sgd(0.02), ASCENT)


@pytest.mark.medium
def test_an_ascent_that_others_see_is_rejected_where_workers_exchange_parameters(
    standard_promotion,
):
    with pytest.raises(jd.Refused, match="sam returns to .* write .*opaque_mode=True"):
        jd.execute(jd.gossip(VISIBLE, jd.topology.ring(W)), loss, workers=W).init(jnp.zeros(3))
    trainer = jd.execute(jd.all_reduce(VISIBLE), loss, workers=W)
    state = trainer.init(jnp.zeros(3))
    for _ in range(300):
        state, _ = trainer.step(state, TARGETS)
    np.testing.assert_allclose(trainer.readout(state), TARGETS.mean(0), atol=0.1)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda optimizer: jd.demo(optimizer), "value_fn|must be provided|missing"),
        (lambda optimizer: jd.diloco(optax.sgd(0.1), optimizer, period=2), "missing"),
    ],
)
def test_a_method_without_the_loss_rejects_a_line_search(standard_promotion, make, message):
    with pytest.raises(jd.Refused, match=f"needs more than gradients: .*({message})"):
        jd.execute(make(optax.lbfgs()), loss, workers=W).init(jnp.zeros(3))


def test_second_derivatives_of_the_mean_loss_are_rejected(standard_promotion):
    with pytest.raises(
        jd.Refused, match=r"obj_fn must be provided.* run it in jd.local_sgd\(optimizer"
    ):
        jd.execute(jd.all_reduce(OPTIMIZERS["sophia"]), loss, workers=W).init(jnp.zeros(3))
