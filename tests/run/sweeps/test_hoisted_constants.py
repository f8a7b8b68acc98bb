"""Functions that differ only in constants are one program, and still compute what they computed."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from cases import sample
from jax import lax

from jaxdist.run.sweeps import hoisted_constants


def by_scan(x, by):
    return lax.scan(lambda carry, y: (carry * by + y, carry), x[0], x, reverse=True)


def by_loop(x, by):
    return lax.while_loop(lambda c: (c < by).any(), lambda c: c + jnp.abs(x) + by / 8, x)


def by_branch(x, by):
    return lax.cond(x[0] > by, lambda x: x + by, lambda x: x - by, x)


def by_gradient(x, by):
    layer = jax.checkpoint(lambda x: jnp.sum(jnp.tanh(jax.nn.relu(x) * by)))
    return jax.value_and_grad(layer)(x)


def by_key(x, by):
    return x + jax.random.normal(jax.random.key(int(8 * by)), x.shape)


def by_captured_key(key):
    return lambda x: x + jax.random.normal(key, x.shape)


FUNCTIONS = [by_scan, by_loop, by_branch, by_gradient, by_key]


@pytest.mark.medium
@pytest.mark.parametrize("function", sample(FUNCTIONS, [by_scan, by_gradient]))
def test_a_function_mapped_over_its_constants_equals_each_function(function):
    x, numbers = jnp.asarray([0.5, -1.0, 2.0]), (0.25, 0.75, 1.5)
    each = [lambda x, by=by: function(x, by) for by in numbers]
    joined, constants = hoisted_constants.merge_traced(
        [hoisted_constants.trace(f, x) for f in each]
    )
    together = jax.vmap(joined, (0, None))(constants, x)
    for row, f in enumerate(each):
        jax.tree.map(
            lambda y, z, row=row: np.testing.assert_allclose(y[row], z, rtol=1e-6), together, f(x)
        )


def test_other_equations_or_shapes_are_other_programs():
    functions = (lambda x: x + 1, lambda x: x - 1, lambda x: (x + 1)[:2], lambda x: x + np.ones(3))
    texts = [hoisted_constants.trace(f, np.ones(3)).text for f in functions]
    assert len({*texts}) == 4


def test_functions_of_the_same_program_are_compiled_once_for_each_shape():
    traced = []

    def times(by, x):
        traced.append(by)
        return x * by

    double, triple = hoisted_constants.compiled_once(
        [lambda x, by=by: times(by, x) for by in (2.0, 3.0)]
    )
    assert [double(1.0), triple(1.0), double(4.0)] == [2.0, 3.0, 8.0]
    assert traced == [2.0, 3.0]


def test_functions_with_random_keys_can_be_joined_while_others_are_traced():
    x = jnp.zeros(3)
    functions = [by_captured_key(jax.random.key(seed)) for seed in range(2)]
    once = hoisted_constants.compiled_once(functions)
    for _ in range(2):  # the second trace gets what the first one has left
        together = jax.jit(lambda x: [function(x) for function in once])(x)
        for made, function in zip(together, functions, strict=True):
            assert (made == function(x)).all()
