"""On every compressed way what is not finite arrives as such, at everybody, and spoils one array at most."""

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import references
from jax import lax
from support.compressed_methods import METHODS, mesh_of

import jaxdist as jd
from jaxdist import worker
from jaxdist.communication import mixing, reduction
from jaxdist.communication.mixing import compensated
from jaxdist.compress import CATALOGUE

W, SICK = 4, 1
C = jd.compress
VALUES = np.array([0.5, np.nan, np.inf, -np.inf], np.float32)
# With one memory and with another the same payloads travel.
WAYS = {
    **{
        f"ef21 {name}": lambda make=make: C.ef21(make())
        for name, make in CATALOGUE.items()
        if make().sum_dtype is None
    },
    "power_sgd": lambda: C.power_sgd(1),
}
# One of each of three routes.
ROUTES = {"ef21 int8", "ef21 top_k", "ef21 random_k", "power_sgd"}
INVARIANTS = [pytest.param(way, marks=() if way in ROUTES else pytest.mark.slow) for way in WAYS]


def of_each(function):
    """What `function(tree)` gives every worker, for each of VALUES in the tree of one: [W, 4, ...]."""
    draw = np.random.default_rng(0)
    w, b = (jnp.asarray(draw.normal(size=(W, *s)), jnp.float32) for s in ((6, 4), (5,)))

    def everything(me):
        def result_for(value):
            spoiled = w[me].at[2, 1].set(jnp.where(me == SICK, value, w[me][2, 1]))
            return worker.vary(function({"w": spoiled, "b": b[me]}))

        return lax.map(result_for, worker.vary(jnp.asarray(VALUES)))

    algorithm = jd.Algorithm(
        name="of a test",
        init=lambda params: jd.State(jnp.int32(0), (), everything(worker.index())),
        gradient_at=lambda state: state.local,
        update=lambda grads, state, **_: state,
        readout=lambda state: jnp.zeros(()),
    )
    trainer = jd.execute(algorithm, lambda *_: None, workers=W, mesh=mesh_of(1))
    return jax.tree.map(np.asarray, trainer.init(jnp.zeros(())).local)


def check(got, reached):
    """At the workers that are reached the number is not finite, and NaN where it was; nothing else is."""
    number = got["w"][:, :, 2, 1]
    assert np.isfinite(got["b"]).all()
    assert np.isfinite(got["w"][:, 0]).all()
    assert np.isfinite(got["w"][~reached]).all()
    assert not np.isfinite(number[reached, 1:]).any()
    assert np.isnan(number[reached, 1]).all()


@pytest.mark.slow
@pytest.mark.parametrize("name", INVARIANTS)
def test_every_reduction_propagates_nan_to_all_workers(name):
    how = reduction.reducer(WAYS[name]())

    def mean(tree):
        key, step = jax.random.key(0), jnp.int32(0)
        return how.mean(tree, how.init(tree), key=key, step=step)[0]

    check(of_each(mean), np.full(W, True))


@pytest.mark.medium
@pytest.mark.parametrize("name", cases.sample(CATALOGUE, ["sign"]))
def test_every_compressed_exchange_propagates_nan_to_the_neighbors(name):
    path = jd.topology.path(W)

    def mix(tree):
        key, step = jax.random.key(0), jnp.int32(0)
        compressor = CATALOGUE[name]()
        change, _ = mixing.change_compressed(tree, path, step, compressor=compressor, key=key)
        return compensated.value(change)

    check(of_each(mix), np.array([True, True, True, False]))


def test_a_nan_vote_makes_the_majority_nan():
    got = of_each(reduction.majority)
    assert np.isnan(got["w"][:, 1]).all()
    assert np.isfinite(got["b"]).all()
    assert np.isfinite(got["w"][:, [0, 2, 3]]).all()  # infinities have a sign


OWN = {
    "choco": lambda c: jd.choco(optax.sgd(0.1), jd.topology.ring(8), c, consensus_step=0.3),
    "sign_majority": lambda c: jd.sign_majority(optax.sgd(0.1)),
    "one_bit_adam": lambda c: jd.one_bit_adam(0.1, warmup_steps=1),
    "dgc": lambda c: jd.dgc(0.1, ratio=0.2),
    "demo": lambda c: jd.demo(optax.sgd(0.1), chunk=5, keep=1),
    "error feedback": lambda c: jd.all_reduce(optax.sgd(0.1), compressor=C.error_feedback(c)),
}


def split_loss(params, batch, key):
    return cases.loss(sum(params.values()), batch, key)


@pytest.mark.medium
@pytest.mark.parametrize("method", cases.sample(METHODS | OWN, ["all_reduce", "gossip"]))
def test_a_nan_gradient_shows_in_every_methods_readout(method):
    """From the step on at which it appears, the last of some: the memories are not empty then."""
    batch = {
        k: v.astype(np.float32) for k, v in references.quadratic(8, 5, seed=1).arrays(0).items()
    }
    trainer = jd.execute((METHODS | OWN)[method](C.sign()), split_loss, workers=8, mesh=mesh_of(1))
    state = trainer.init(dict.fromkeys("abc", jnp.ones(5)))
    for t in range(9):
        if t == 3:
            batch["b"][1, 2] = np.nan
        state, _ = trainer.step(state, batch)
        finite = [np.isfinite(leaf).all() for leaf in trainer.readout(state).values()]
        assert all(finite) or t >= 3
    assert not any(finite)
