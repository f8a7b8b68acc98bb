"""Training steps for many chips in plain JAX: `jit` with shardings, or `shard_map` with collectives.

Each function returns the lowered step. The mesh of `plain_jit` splits the examples along its first axis. That
of the others has an axis `worker`, and `fsdp` if a worker has several chips.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import optax
from jax import lax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

PyTree = Any
Spec = Callable[[str, tuple[int, ...]], P]


class Training(NamedTuple):
    """What is trained, as shapes.

    Attributes:
      loss: `loss(params, tokens)`, a mean over examples.
      rule: the optimizer.
      params: the parameters.
      tokens: the examples of one worker, `[batch, length]`.
      mesh: the chips.
      spec: how a parameter is split over the chips of a worker, by its path and shape.
    """

    loss: Callable[[PyTree, jax.Array], jax.Array]
    rule: optax.GradientTransformation
    params: PyTree
    tokens: jax.ShapeDtypeStruct
    mesh: Mesh
    spec: Spec

    def moved(self, params: PyTree, state: PyTree, tokens: jax.Array) -> Any:
        """The next parameters and state of a worker by its own gradient, and the loss."""
        value, grads = jax.value_and_grad(self.loss)(params, tokens)
        updates, state = self.rule.update(grads, state, params)
        return optax.apply_updates(params, updates), state, value


def _placed(tree: PyTree, mesh: Mesh, spec: Spec) -> PyTree:
    def place(path: Any, x: Any) -> jax.ShapeDtypeStruct:
        where = NamedSharding(mesh, spec(jax.tree_util.keystr(path), x.shape))
        return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=where)

    return jax.tree_util.tree_map_with_path(place, tree)


def _stacked(tree: PyTree, mesh: Mesh, spec: Spec) -> PyTree:
    """A copy for each worker, `[workers, ...]`."""
    workers = mesh.shape["worker"]
    more = jax.tree.map(lambda x: jax.ShapeDtypeStruct((workers, *x.shape), x.dtype), tree)
    return _placed(more, mesh, lambda path, shape: P("worker", *spec(path, shape[1:])))


def _whole(path: str, shape: tuple[int, ...]) -> P:
    return P()


def _lowered(step: Any, mesh: Mesh, *args: PyTree) -> Any:
    """Lowers a step of the first three arguments, which gives the parameters and the state back in place."""
    jitted = jax.jit(
        lambda *args: step(*args[:3]),
        donate_argnums=(0, 1),
        out_shardings=(*jax.tree.map(lambda x: x.sharding, args[:2]), None),
        keep_unused=True,  # they take memory, too
    )
    with jax.set_mesh(mesh):
        return jitted.lower(*args)


def all_reduce(of: Training, dtype: Any = None) -> Any:
    """Data parallelism: a `psum` of the gradients, in this dtype or that of the parameters."""

    def mean(x: jax.Array) -> jax.Array:
        return lax.pmean(x.astype(dtype or x.dtype), "worker").astype(x.dtype)

    def step(params: PyTree, state: PyTree, tokens: jax.Array) -> Any:
        value, grads = jax.value_and_grad(of.loss)(params, tokens[0])
        updates, state = of.rule.update(jax.tree.map(mean, grads), state, params)
        return optax.apply_updates(params, updates), state, value[None]

    specs = P(), P(), P("worker")
    mapped = jax.shard_map(step, mesh=of.mesh, in_specs=specs, out_specs=specs, check_vma=False)
    state = jax.eval_shape(of.rule.init, of.params)
    params, state = (_placed(tree, of.mesh, _whole) for tree in (of.params, state))
    return _lowered(mapped, of.mesh, params, state, _stacked(of.tokens, of.mesh, _whole))


def sharded_all_reduce(of: Training, dtype: Any = None) -> Any:
    """ZeRO-1: each chip updates the part of every parameter of which it has the optimizer's state."""
    workers = of.mesh.shape["worker"]

    def axis(shape: tuple[int, ...]) -> int:
        """The longest that can be split."""
        return max((d for d, n in enumerate(shape) if n % workers == 0), key=shape.__getitem__)

    def split(path: str, shape: tuple[int, ...]) -> P:
        return P(*[None] * axis(shape), "worker") if shape else P()

    def scattered(x: jax.Array) -> jax.Array:
        sent = x.astype(dtype or x.dtype)
        total = lax.psum_scatter(sent, "worker", scatter_dimension=axis(x.shape), tiled=True)
        return total.astype(x.dtype) / workers

    def part(x: jax.Array) -> jax.Array:
        size = x.shape[axis(x.shape)] // workers
        return lax.dynamic_slice_in_dim(x, lax.axis_index("worker") * size, size, axis(x.shape))

    def step(params: PyTree, state: PyTree, tokens: jax.Array) -> Any:
        value, grads = jax.value_and_grad(of.loss)(params, tokens[0])
        mine = jax.tree.map(part, params)
        updates, state = of.rule.update(jax.tree.map(scattered, grads), state, mine)

        def gathered(x: jax.Array, like: jax.Array) -> jax.Array:
            return lax.all_gather(x, "worker", axis=axis(like.shape), tiled=True)

        new = jax.tree.map(gathered, optax.apply_updates(mine, updates), params)
        return new, state, value[None]

    params = _placed(of.params, of.mesh, _whole)
    state = _placed(jax.eval_shape(of.rule.init, of.params), of.mesh, split)
    specs = P(), jax.tree.map(lambda x: x.sharding.spec, state), P("worker")
    mapped = jax.shard_map(step, mesh=of.mesh, in_specs=specs, out_specs=specs, check_vma=False)
    return _lowered(mapped, of.mesh, params, state, _stacked(of.tokens, of.mesh, _whole))


def plain_jit(of: Training) -> Any:
    """One model on all chips: `jit` places the collectives by the shardings of the arguments."""
    state = jax.eval_shape(of.rule.init, of.params)
    params, state = (_placed(tree, of.mesh, of.spec) for tree in (of.params, state))
    tokens = _placed(of.tokens, of.mesh, lambda *_: P(of.mesh.axis_names[0]))
    return _lowered(of.moved, of.mesh, params, state, tokens)


def _by_examples(path: str, shape: tuple[int, ...]) -> P:
    return P("fsdp")


def _each_worker(of: Training, step: Any, tokens: Spec, *unused: PyTree) -> Any:
    """Lowers the step of one worker, for workers that have their own parameters."""

    def alone(*args: PyTree) -> Any:
        return jax.tree.map(lambda x: x[None], step(*jax.tree.map(lambda x: x[0], args)))

    mapped = jax.shard_map(
        alone,
        mesh=of.mesh,
        axis_names={"worker"},
        in_specs=P("worker"),
        out_specs=P("worker"),
        check_vma=False,
    )
    state = jax.eval_shape(of.rule.init, of.params)
    params, state = (_stacked(tree, of.mesh, of.spec) for tree in (of.params, state))
    examples = _stacked(of.tokens, of.mesh, tokens)
    return _lowered(mapped, of.mesh, params, state, examples, *unused)


def local_step(of: Training) -> Any:
    """A step of DiLoCo between two outer steps, which are another program: workers send each other nothing.

    What the outer step needs, the last common parameters and their momentum, stays on the chips.
    """
    common = _placed(of.params, of.mesh, of.spec)
    return _each_worker(of, of.moved, _by_examples, common, common)


def gossip(of: Training) -> Any:
    """D-PSGD on a ring: the parameters travel while the gradient is computed."""
    workers = of.mesh.shape["worker"]
    right = [(i, (i + 1) % workers) for i in range(workers)]
    left = [(b, a) for a, b in right]

    def mixed(x: jax.Array) -> jax.Array:
        return (x + lax.ppermute(x, "worker", right) + lax.ppermute(x, "worker", left)) / 3

    def step(params: PyTree, state: PyTree, tokens: jax.Array) -> Any:
        average = jax.tree.map(mixed, params)
        value, grads = jax.value_and_grad(of.loss)(params, tokens)
        updates, state = of.rule.update(grads, state, params)
        return optax.apply_updates(average, updates), state, value

    return _each_worker(of, step, _whole)
