"""What jaxdist knows about the primitives of JAX holds for the installed version."""

import gc
import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.extend.core import Primitive, primitives

import jaxdist as jd
from jaxdist.algorithms.optax_tools import sharded_totals
from jaxdist.jaxprs import table
from jaxdist.run.export import readout_ir

LISTS = [x for x in vars(table).values() if isinstance(x, frozenset)]
LISTS += [sharded_totals.REDUCTIONS, readout_ir.UNCHANGED, readout_ir.STEPS.keys() - {"constant"}]


@pytest.fixture(scope="module")
def installed():
    """The names of all primitives. JAX has no list of them, and exports only some."""
    gc.unfreeze()
    names = {
        x.name for x in gc.get_objects() if type(x) is not type and issubclass(type(x), Primitive)
    }
    gc.freeze()
    return names


def test_every_listed_primitive_exists(installed):
    assert set().union(*LISTS) <= installed


def test_the_primitives_of_calls_are_listed():
    calls = "jit_p", "remat_p", "custom_jvp_call_p", "custom_vjp_call_p"
    names = {getattr(primitives, call).name for call in calls}
    assert names <= table.CALLS


def equations_of_lax():
    """An equation for each primitive that a function of `jax.lax` binds when given only arrays."""
    by_name = {}
    for name, primitive in vars(lax).items():
        function = getattr(lax, name.removesuffix("_p"), None)
        if not isinstance(primitive, Primitive) or not callable(function) or name == "empty2_p":
            continue
        arguments = inspect.signature(function).parameters.values()
        count = sum(x.default is x.empty for x in arguments)
        for dtype in (jnp.float32, jnp.int32, jnp.complex64):
            try:
                traced = jax.make_jaxpr(function)(*[jax.ShapeDtypeStruct((3, 3), dtype)] * count)
            except Exception:  # it takes other types, or more than arrays
                continue
            by_name |= {x.primitive.name: x for x in traced.eqns if x.primitive is primitive}
            break
    return by_name


def has_elementwise_batching_rule(primitive):
    """What JAX itself has registered, in a private table."""
    from jax._src.interpreters import batching

    rule = getattr(batching.fancy_primitive_batchers.get(primitive), "func", None)
    return rule in (batching.vectorized_batcher, batching.broadcast_batcher)


@pytest.mark.filterwarnings("ignore")
def test_the_elementwise_primitives_are_those_that_jax_maps_elementwise():
    by_name = equations_of_lax()
    of_jax = {name for name, x in by_name.items() if has_elementwise_batching_rule(x.primitive)}
    ours = {name for name, x in by_name.items() if table.is_elementwise(x)}
    assert len(of_jax) > 60
    assert {"cumsum", "cummax", "sort"} <= by_name.keys()
    # These are elementwise too, and have batching rules of their own.
    assert of_jax <= ours <= of_jax | {"clamp", "select_n", "stop_gradient", "optimization_barrier"}


def test_a_primitive_of_a_later_jax_is_judged_by_how_it_is_mapped():
    from jax.interpreters import batching

    def judged(register):
        primitive = Primitive("new")
        primitive.def_abstract_eval(lambda x: x)
        register(primitive)
        return table.is_elementwise(jax.make_jaxpr(primitive.bind)(jnp.ones(3)).eqns[0])

    assert judged(batching.defvectorized)
    assert not judged(lambda primitive: None)
    for function in (lax.linalg.cholesky, lambda x: lax.rev(x, (0,)), lambda x: lax.cumsum(x, 1)):
        assert not all(map(table.is_elementwise, jax.make_jaxpr(function)(jnp.eye(2)).eqns))


def scale(g):
    return (
        jnp.log2(2 + g * g)
        + jnp.where(g > 0, g, 0.0)
        + jax.checkpoint(jnp.arctan)(lax.stop_gradient(g))
    )


@pytest.mark.parametrize("unit", ["element", "leaf"])
def test_an_optimizer_with_rare_elementwise_primitives_is_sharded(unit):
    optimizer = optax.stateless(lambda g, _: jax.tree.map(lambda x: -0.1 * scale(x), g))
    trainer = jd.execute(
        jd.sharded_all_reduce(optimizer, unit=unit),
        lambda x, target, key: (jnp.sum((x - target) ** 2) / 2, {}),
        workers=4,
    )
    targets = np.random.default_rng(0).normal(size=(4, 4, 3))
    state, _ = trainer.step(trainer.init(jnp.zeros((4, 3))), targets.astype(np.float32))
    g = -targets.mean(0)
    expected = -0.1 * (np.log2(2 + g * g) + np.maximum(g, 0) + np.arctan(g))
    np.testing.assert_allclose(trainer.readout(state), expected, rtol=1e-5, atol=1e-7)


def test_state_that_depends_on_the_shape_of_a_leaf_sees_the_whole_leaf():
    optimizer = optax.GradientTransformation(
        lambda params: jax.tree.map(lambda x: jnp.asarray(1 / len(x), jnp.float32), params),
        lambda g, rates, params=None: (jax.tree.map(lambda g, r: -g * r, g, rates), rates),
    )
    algorithm = jd.sharded_all_reduce(optimizer, unit="leaf")
    trainer = jd.execute(
        algorithm, lambda p, x, key: (x * (p[0].sum() + p[1].sum()), {}), workers=4
    )
    start = [jnp.zeros((8, 8)), jnp.zeros((16, 4))]
    params = trainer.readout(trainer.step(trainer.init(start), np.float32([1, 2, 3, 6]))[0])
    assert [np.unique(x).tolist() for x in params] == [[-3 / 8], [-3 / 16]]
