"""What is known of a run before anything is compiled: where its state lies, what its step reports."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from jax.sharding import PartitionSpec

import jaxdist as jd
from jaxdist.execution import program
from jaxdist.execution.sharding.state_sharding import default_mesh

W, D = 2, 8
METHODS = {
    "all_reduce": lambda: jd.all_reduce(optax.adam(0.1)),
    "gossip": lambda: jd.gossip(optax.sgd(0.1, momentum=0.9), jd.topology.ring(W)),
    "diloco": lambda: jd.diloco(optax.sgd(0.1), optax.sgd(0.7, momentum=0.9), period=3),
}


def loss(params, batch, key):
    params = nn.meta.unbox(params)
    return jnp.mean((batch @ params["w"] @ params["v"]) ** 2), {}


def params():
    draw = np.random.default_rng(0).normal
    return {
        "w": draw(size=(D, 64)).astype(np.float32),
        "v": draw(size=(64, D)).astype(np.float32),
    }


def spread(method, **how):
    mesh = default_mesh(W, model_axes=(("fsdp", 4),))
    return jd.execute(METHODS[method](), loss, workers=W, mesh=mesh, **how)


GIVEN = {"w": PartitionSpec("fsdp", None), "v": PartitionSpec()}
BATCH = np.ones((W, 4, D), np.float32)


def boxed(tree):
    """The parameters as a Flax module with `nn.with_partitioning` returns them."""
    names = {"w": ("fsdp", None), "v": (None, None)}
    return {name: nn.Partitioned(x, names[name]) for name, x in tree.items()}


def layout(state):
    return [x.sharding for x in jax.tree.leaves(state)]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("given_by", "method"),
    sample(
        [
            (given_by, method)
            for given_by in ("the optimizer", "sharding", "the model")
            for method in METHODS
        ],
        [("the optimizer", "all_reduce"), ("sharding", "gossip"), ("the model", "diloco")],
    ),
)
def test_a_step_lowered_before_init_is_that_of_the_state_that_init_makes(
    standard_promotion, method, given_by
):
    trainer = spread(method, sharding=GIVEN if given_by == "sharding" else None)
    start = boxed(params()) if given_by == "the model" else params()
    shapes = jax.eval_shape(lambda: start)
    before = trainer.lower(shapes, BATCH).as_text()
    state = trainer.init(start)
    assert before == trainer.compiled.lower(state, trainer.put_batch(BATCH)).as_text()
    w = next(x for x in jax.tree.leaves(state) if x.shape[-2:] == (D, 64))
    rows, _ = [*w.sharding.spec, None, None, None][w.ndim - 2 : w.ndim]
    assert (rows == "fsdp") == (given_by != "the optimizer"), "the optimizer alone splits the 64"


@pytest.mark.parametrize("method", METHODS)
def test_the_abstract_state_is_the_state_that_init_makes(standard_promotion, method):
    trainer = spread(method, sharding=GIVEN)
    annotated = program.annotations(trainer.spec, params())
    shapes = program.abstract_state(trainer.spec, trainer.mesh, params(), annotated)
    state = trainer.init(params())
    assert jax.tree.structure(shapes) == jax.tree.structure(state)
    for shape, x in zip(jax.tree.leaves(shapes), jax.tree.leaves(state), strict=True):
        assert (shape.shape, shape.dtype) == (x.shape, x.dtype)
        assert shape.sharding.is_equivalent_to(x.sharding, x.ndim)


def test_a_trainer_has_a_descriptive_repr():
    assert "workers=2, mesh=2 worker x 4 fsdp of " in repr(spread("gossip"))


@pytest.mark.parametrize(
    ("axes", "reason"),
    [
        ([("fsdp", 16)], r"16 devices, and there are 8"),
        ([("fsdp", 2), ("fsdp", 2)], "twice"),
        ([("worker", 2)], "jaxdist's"),
        (["fsdp"], "not an axis with its size"),
        ([("fsdp", 0)], "not an axis with its size"),
    ],
)
def test_invalid_axes_are_rejected(axes, reason):
    with pytest.raises(jd.Refused, match=reason):
        default_mesh(2, model_axes=axes)


def test_an_axis_that_the_mesh_lacks_is_rejected_by_name():
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=W, sharding=GIVEN)
    with pytest.raises(jd.Refused, match=r"\['w'\].* over \['fsdp'\].*add the axis"):
        trainer.init(params())
