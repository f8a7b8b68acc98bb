"""The analyses of jaxprs see into every kind of call, and distrust a primitive that they do not know.

CI runs this folder once more with JAX's upgrade flags, with which these calls become other primitives.
"""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir
from support.source_tree import python_files

import jaxdist as jd
from jaxdist.execution.jit_cache_key import as_static_function
from jaxdist.execution.rewrites.rewriter import apply_rewrites
from jaxdist.execution.rewrites.xla_rewrites import choose_rules
from jaxdist.jaxprs import questions
from jaxdist.jaxprs.digests import digest_program
from jaxdist.jaxprs.jaxpr_flops import flops
from jaxdist.jaxprs.questions import Answer
from jaxdist.jaxprs.traversal import propagate
from jaxdist.run.sweeps.hoisted_constants import merge_traced, trace

X = np.eye(2, dtype=np.float32)


def with_vjp(function, backward=lambda g: g.clip(-1, 1)):
    made = jax.custom_vjp(function)
    made.defvjp(lambda x: (function(x), None), lambda _, g: (backward(g),))
    return made


def with_jvp(function):
    made = jax.custom_jvp(function)
    made.defjvps(lambda tangent, *_: tangent)
    return made


def in_while(f):
    return lambda x: lax.while_loop(lambda c: c[0], lambda c: (False, f(c[1])), (True, x))[1]


CALLS = jax.jit, jax.checkpoint, with_jvp, with_vjp
CONTROL_FLOW = (
    lambda f: lambda x: lax.cond(x.sum() > 0, f, lambda y: y, x),
    lambda f: lambda x: lax.scan(lambda y, _: (f(y), None), x, length=1)[0],
    in_while,
)


def clipping_primitive(name):
    """The identity, with a gradient that clips."""
    primitive = Primitive(name)
    primitive.def_abstract_eval(lambda x: x)
    mlir.register_lowering(primitive, lambda _, x: [x])
    batching.defvectorized(primitive)
    ad.deflinear2(primitive, lambda g, _: [g.clip(-1, 1)])
    return primitive


unknown = clipping_primitive("of_a_later_jax")


def test_no_other_package_imports_jax_extend_or_loops_over_equations():
    pattern = r"jax\.(extend|interpreters|_src)|from jax import .*\bextend\b|\.eqns\b"
    readers = {path for path, text in python_files("jaxdist").items() if re.search(pattern, text)}
    assert {path for path in readers if "/jaxprs/" not in path} == {"jaxdist/utils/compat.py"}


def test_a_question_is_answered_at_any_depth():
    answers = {jnp.sin: Answer.NO, unknown.bind: Answer.UNKNOWN, with_vjp(lambda x: x): Answer.YES}
    for wrap in (jax.jit, jax.checkpoint, *CONTROL_FLOW):
        for function, answer in answers.items():
            program = jax.make_jaxpr(wrap(lambda x, f=function: jax.nn.relu(f(x))))(X)
            assert questions.has_nonlinear_gradient(program) is answer
            assert questions.has_custom_derivative(program) is answer
    with pytest.raises(AssertionError, match="compare an Answer"):
        bool(Answer.UNKNOWN)


def test_the_usual_layers_have_no_unknown_primitive():
    def layers(x, key):
        x = lax.conv(x, x, (1, 1), "SAME") * jax.random.bernoulli(key, 0.5, x.shape).astype(x.dtype)
        x = lax.reduce_window(jax.nn.gelu(x), -np.inf, lax.max, (1, 1, 2, 2), (1,) * 4, "SAME")
        x = jax.nn.dot_product_attention(x, x, x) + jax.random.normal(key, x.shape)
        x = jnp.linalg.solve(x, jnp.sort(x)).at[0].mul(2, unique_indices=True)
        return jax.nn.logsumexp(x[x.argmax()]) + jnp.linalg.norm(jnp.einsum("abcd,abde", x, x))

    for function in (layers, jax.grad(layers)):
        program = jax.make_jaxpr(function)(np.ones((2,) * 4, np.float32), jax.random.key(0))
        assert questions.has_nonlinear_gradient(program) is Answer.NO


@pytest.mark.medium
def test_a_gradient_that_clips_applies_to_each_worker_of_a_device():
    mesh = jax.sharding.Mesh(jax.devices()[:1], ("worker",))
    in_jvp = jax.custom_jvp(lambda x: x)
    in_jvp.defjvps(lambda tangent, *_: unknown.bind(tangent))
    namesake = clipping_primitive("copy").bind
    for clipped in (unknown.bind, in_jvp, namesake, jax.checkpoint(with_vjp(lambda x: x))):
        loss = lambda w, x, key, f=clipped: (f(w) * x, {})  # noqa: E731
        trainer = jd.execute(jd.all_reduce(optax.sgd(1.0)), loss, workers=2, mesh=mesh)
        assert trainer.readout(trainer.step(trainer.init(0.0), np.float32([0.5, 9]))[0]) == -0.75


def test_a_collective_in_a_custom_gradient_is_rejected():
    summed = with_vjp(lambda x: x, lambda g: lax.psum(g, "worker"))
    trainer = jd.execute(
        jd.all_reduce(optax.sgd(1.0)), lambda w, x, key: (summed(w), {}), workers=2
    )
    with pytest.raises(jd.Refused, match="a custom derivative in"):
        trainer.lower(np.float32(0), X)


@pytest.mark.medium
def test_products_and_constants_are_seen_inside_every_call():
    for wrap in (*CALLS, *CONTROL_FLOW):
        twice, thrice = (wrap(lambda x, by=by: by * x @ x) for by in (2.0, 3.0))
        assert flops(jax.make_jaxpr(twice)(X)) == 16
        assert as_static_function(twice, X) != as_static_function(thrice, X)
        assert as_static_function(wrap(lambda x: jnp.sin(x)), X) != as_static_function(
            wrap(lambda x: jnp.cos(x)), X
        )
        assert digest_program(jax.make_jaxpr(twice)(X)) != digest_program(jax.make_jaxpr(thrice)(X))
        function, constants = merge_traced([trace(twice, X), trace(thrice, X)])
        np.testing.assert_array_equal(function([x[1] for x in constants], X), 3 * X)


def test_the_digests_of_stored_runs_stay_the_same():
    def digest(wrap):
        return digest_program(jax.make_jaxpr(wrap(lambda x: 2 * x + X))(X))

    assert {*map(digest, CALLS)} == {"965704929af705fe"}
    assert [*map(digest, CONTROL_FLOW)] == [
        "78e8163a0e4dd627",
        "2f19aa7eae5e1b4e",
        "0e16f387763200f8",
    ]


def test_the_condition_and_the_body_of_a_loop_get_their_own_operands():
    def loop(limit, step, x):
        return lax.while_loop(lambda y: y < limit, lambda y: y + step, x)

    seen = {}
    note = lambda equation, operands: seen.update({equation.primitive.name: operands})  # noqa: E731
    propagate(
        jax.make_jaxpr(loop)(*X.ravel()[:3]), ["limit", "step", "x"], note, empty="", join=max
    )
    assert seen == {"lt": ["x", "limit"], "add": ["x", "step"]}


@pytest.fixture(params=[False, True], ids=["usual", "upgraded"])
def is_upgraded(request):
    before = {flag: jax.config.values[flag] for flag in ("jax_custom_vjp3", "jax_remat3")}
    for flag in before:
        jax.config.update(flag, request.param)
    yield request.param
    for flag, value in before.items():
        jax.config.update(flag, value)


def test_a_sum_inside_a_call_is_rewritten_or_there_is_a_warning(is_upgraded):
    def total(wrap):
        wide = choose_rules(lanes=1, on_cpu=True, spread=False, reproducible=False)
        function = apply_rewrites(wrap(lambda x: lax.reduce_sum(x, (0, 1))), wide)
        return float(function(np.ones((64, 64), jnp.bfloat16)))

    assert total(jax.checkpoint) == 4096
    if is_upgraded:
        with pytest.warns(UserWarning, match="cannot rewrite"):
            total(with_vjp)
    else:
        assert total(with_vjp) == 4096
