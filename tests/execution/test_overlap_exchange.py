"""With `overlap=True` a step updates its state in place, and on GPUs its scans hide its exchange."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import Mesh
from trajectories import mesh_of

import jaxdist as jd
from jaxdist.execution import compiler_options, program
from jaxdist.execution.rewrites.overlap_exchange import pair_with_loops
from jaxdist.jaxprs.traversal import list_nested_jaxprs, walk_equations

W, LAYERS, WIDTH = 4, 4, 8
DRAW = np.random.default_rng(0)
START = {"w": np.float32(DRAW.normal(size=(LAYERS, WIDTH, WIDTH)) / 3)}
BATCHES = np.float32(DRAW.normal(size=(6, W, 2, WIDTH)))
SGD = optax.sgd(0.05)


@pytest.fixture
def on_gpus(monkeypatch):
    monkeypatch.setattr(compiler_options, "get_platform", lambda mesh: "gpu")


def loss_fn(params, x, key):
    hidden, _ = jax.lax.scan(lambda h, w: (jnp.tanh(h @ w), None), x, params["w"])
    return jnp.sum(hidden**2), {}


def streaming(compressor=None, *, delay=2):
    return jd.streaming_diloco(
        SGD,
        optax.sgd(0.7, momentum=0.5),
        period=4,
        fragments=jd.layers("w", 2),
        delay=delay,
        merge="progress",
        compressor=compressor,
    )


def make_trainer(algorithm, **options):
    options = {"mesh": mesh_of(W), "overlap": True, "metrics": "workers", **options}
    return jd.execute(algorithm, loss_fn, workers=W, **options)


def trace(trainer):
    return jax.make_jaxpr(trainer.compiled)(trainer.abstract_state(START), BATCHES[0])


def list_pairs(traced):
    """For each barrier, the kinds of collectives and the direction of the scan whose results it ties."""
    blocks = [traced, *(body for x in walk_equations(traced) for body in list_nested_jaxprs(x))]
    for block in blocks:
        producers = {x: equation for equation in block.eqns for x in equation.outvars}
        for barrier in block.eqns:
            if barrier.primitive.name != "optimization_barrier":
                continue
            tied = [producers[x] for x in barrier.invars]
            inner = [
                y for x in tied for body in list_nested_jaxprs(x) for y in walk_equations(body)
            ]
            (is_backward,) = {x.params["reverse"] for x in tied + inner if "reverse" in x.params}
            collectives = {x.primitive.name for x in tied} - {"scan", "jit"}
            yield collectives, "backward" if is_backward else "forward"


def test_a_mean_is_tied_to_the_backward_pass_in_each_variant_that_sends(on_gpus):
    assert [*list_pairs(trace(make_trainer(streaming())))] == [({"psum"}, "backward")] * 2


def test_the_two_phases_of_a_compressed_mean_get_one_pass_each(on_gpus):
    pairs = [*list_pairs(trace(make_trainer(streaming(jd.compress.int4()))))]
    assert pairs == [({"all_to_all"}, "forward"), ({"all_gather"}, "backward")] * 2


def test_nothing_is_tied_on_cpus():
    assert not [*list_pairs(trace(make_trainer(streaming())))]


def test_a_message_that_needs_the_gradient_is_not_tied(on_gpus):
    algorithm = jd.gossip(SGD, jd.topology.ring(W), order="adapt_then_combine")
    assert not [*list_pairs(trace(make_trainer(algorithm)))]


def test_a_loop_that_needs_the_message_is_not_tied_to_it():
    def function(w, x):
        return loss_fn({"w": jax.lax.psum(w, "worker")}, x, None)

    block = jax.make_jaxpr(function, axis_env=[("worker", W)])(START["w"], BATCHES[0, 0]).eqns
    assert pair_with_loops(block) == block


def test_equations_that_share_a_reference_keep_their_order():
    def function(w, x):
        total = jax.new_ref(0.0)
        total[...] = loss_fn({"w": w}, x, None)[0]
        return total[...], jax.lax.psum(w, "worker")

    block = jax.make_jaxpr(function, axis_env=[("worker", W)])(START["w"], BATCHES[0, 0]).eqns
    assert pair_with_loops(block) == block


def spread_mesh(axis):
    return Mesh(np.reshape(jax.devices(), (W, 2)), ("worker", axis))


CASES = {
    "streaming": (streaming, {}),
    "a delay of 1, in lanes": (lambda: streaming(delay=1), {"mesh": mesh_of(2)}),
    "compressed": (lambda: streaming(jd.compress.int4()), {"finite": True}),
    "fsdp": (streaming, {"mesh": spread_mesh("fsdp")}),
    "spread examples": (streaming, {"mesh": spread_mesh("examples")}),
    "varying graph": (
        lambda: jd.gossip(SGD, jd.topology.one_peer_exponential(W), order="combine_while_adapt"),
        {"metrics": "mean"},
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [pytest.param("streaming", marks=pytest.mark.essential), *[*CASES][1:]]
)
def test_overlap_changes_no_result(on_gpus, name):
    algorithm, options = CASES[name]
    results = []
    for overlap in (False, True):
        trainer = make_trainer(algorithm(), overlap=overlap, **options)
        results.append(trainer.steps(trainer.init(START), BATCHES))
    for plain, overlapped in zip(*map(jax.tree.leaves, results), strict=True):
        np.testing.assert_allclose(overlapped, plain, rtol=1e-5, atol=1e-6)


def test_variants_are_loops_except_in_the_step_of_a_fingerprint():
    def count_conditionals(step):
        traced = jax.make_jaxpr(step)(trainer.abstract_state(START), BATCHES[0])
        return sum(x.primitive.name == "cond" for x in walk_equations(traced))

    trainer = make_trainer(streaming())
    assert count_conditionals(trainer.compiled) == 0
    assert count_conditionals(program.build(trainer.spec, trainer.mesh, tuned=False).step) == 1
