"""Places a global batch on the user's mesh, and splits it among the workers inside the step."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax import lax
from jax.sharding import NamedSharding, PartitionSpec

from jaxdist.adapter.annotations import collect_axes, restrict_spec
from jaxdist.data.batches import shard_batch
from jaxdist.errors import Refused
from jaxdist.execution.loss.batch_axes import find_axes
from jaxdist.execution.sharding.placement import list_shardings, put_batch
from jaxdist.execution.sharding.user_mesh import UserMesh
from jaxdist.execution.step_spec import StepSpec
from jaxdist.type_aliases import PyTree
from jaxdist.worker import AXIS, layout


class Leaf(NamedTuple):
    """One array of a global batch.

    Attributes:
      shape: its shape in one step.
      axis: the axis of its examples; None if it has none.
      placed: its layout in one step, if the user has chosen that.
    """

    shape: tuple[int, ...]
    axis: int | None
    placed: PartitionSpec | None


def note_layout(spec: StepSpec, batch: PyTree, *, leading: int) -> None:
    """Tells the trainer's `WorkerAxes` how this batch is split, before the loss is traced for it."""
    leaves = describe_leaves(spec, batch, list_shardings(batch), leading)
    placed_axes = []
    for leaf in leaves:
        if leaf.placed is not None and leaf.axis is not None:
            placed_axes += layout.axes_by_dimension(leaf.placed, len(leaf.shape))[leaf.axis]

    spec.axes.placed_axes = tuple(name for name in dict.fromkeys(placed_axes) if name != AXIS)
    spec.axes.batch_specs = [_choose_spec(spec, leaf) for leaf in leaves]


def make_shardings(spec: StepSpec, batch: PyTree, *, leading: int) -> PyTree:
    """The sharding of each leaf on the user's mesh. One that the user has split keeps its own."""
    user = get_user_mesh(spec)
    own_shardings = list_shardings(batch)
    shardings = []
    leaves = describe_leaves(spec, batch, own_shardings, leading)
    for own, leaf in zip(own_shardings, leaves, strict=True):
        chosen = PartitionSpec(*[None] * leading, *_choose_spec(spec, leaf))
        is_in_place = leaf.placed is not None and user.find_spec(own) is not None
        shardings.append(own if is_in_place else NamedSharding(user.mesh, chosen))
    return jax.tree.structure(batch).unflatten(shardings)


def give_to_workers(
    spec: StepSpec, batch: PyTree, shardings: Sequence[Any] = (), *, leading: int = 0
) -> PyTree:
    """A traced batch as the map over workers takes it; see `move_to_inner_mesh` for the arguments."""
    if not spec.axes.has_global_batches:
        return batch
    batch = move_to_inner_mesh(spec, batch, shardings, leading=leading)
    return split_among_workers(spec, batch, leading=leading) if spec.axes.is_mapped else batch


def move_to_inner_mesh(
    spec: StepSpec, batch: PyTree, shardings: Sequence[Any] = (), *, leading: int = 0
) -> PyTree:
    """Moves a traced global batch to the engine's mesh. No shard leaves its device.

    Args:
      spec: the step.
      batch: the batch as the user has given it.
      shardings: `list_shardings` of the batch before it was traced, if they are known.
      leading: 1 if the batch has an axis of steps, else 0.
    """
    arrays, structure = jax.tree.flatten(batch)
    leaves = describe_leaves(spec, batch, shardings or [None] * len(arrays), leading)
    specs = [PartitionSpec(*[None] * leading, *_choose_spec(spec, leaf)) for leaf in leaves]
    targets = [*map(get_user_mesh(spec).to_inner, specs)]
    return structure.unflatten(lax.with_sharding_constraint(arrays, targets))


def split_among_workers(spec: StepSpec, batch: PyTree, *, leading: int = 0) -> PyTree:
    """Gives a traced global batch the axis of the workers."""

    def split(batch: PyTree) -> PyTree:
        if spec.workers == 1:
            return jax.tree.map(lambda x: x[None], batch)
        return shard_batch(batch, spec.workers, batch_axes=spec.execution.batch_axes)

    return jax.vmap(split)(batch) if leading else split(batch)


def place_for_evaluation(spec: StepSpec, batch: PyTree) -> PyTree:
    """Transfers a batch that every worker gets whole, in the layout that a step would give it otherwise."""
    try:
        leaves = describe_leaves(spec, batch, list_shardings(batch), 0)
    except Refused:  # `batch_axes` need not fit a batch of another structure.
        without_axes = spec._replace(execution=spec.execution._replace(batch_axes=0))
        leaves = describe_leaves(without_axes, batch, list_shardings(batch), 0)

    # On the engine's mesh the user's axis of the workers has the size 1, and so splits nothing.
    specs = [restrict_spec(_choose_spec(spec, leaf, workers=1), spec.axes.names) for leaf in leaves]
    spec.axes.evaluation_specs = specs
    shardings = [NamedSharding(get_user_mesh(spec).inner, x) for x in specs]
    return put_batch(batch, jax.tree.structure(batch).unflatten(shardings))


def describe_leaves(
    spec: StepSpec, batch: PyTree, shardings: Sequence[Any], leading: int
) -> list[Leaf]:
    """Each leaf of a batch that has these shardings, and `leading` axes of steps."""
    user = get_user_mesh(spec)
    own_specs = [user.find_spec(x) or PartitionSpec() for x in shardings]
    own_specs = [PartitionSpec(*x[leading:]) for x in own_specs]
    # Under `jax.set_mesh` every new array is replicated, so that is a choice only beside arrays that are
    # split. Workers have to split theirs in any case.
    keeps_replicas = user.worker_axis is None and any(map(collect_axes, own_specs))

    axes = find_axes(spec.execution.batch_axes, batch, leading=leading)
    leaves = []
    for x, axis, own in zip(jax.tree.leaves(batch), axes, own_specs, strict=True):
        is_placed = keeps_replicas or bool(collect_axes(own))
        leaves.append(Leaf(np.shape(x)[leading:], axis, own if is_placed else None))
    return leaves


def _choose_spec(spec: StepSpec, leaf: Leaf, *, workers: int | None = None) -> PartitionSpec:
    """The layout of an array in one step, on the user's mesh; None means the trainer's workers."""
    if leaf.placed is not None:
        return leaf.placed
    if leaf.axis is None:
        return PartitionSpec()

    user = get_user_mesh(spec)
    count = leaf.shape[leaf.axis] // (workers or spec.workers)
    names = layout.example_axes(user.inner.shape, count, spec.axes.example_axes)
    return PartitionSpec(*[None] * leaf.axis, user.with_worker_axis(names))


def get_user_mesh(spec: StepSpec) -> UserMesh:
    """The mesh of a step that takes global batches."""
    assert spec.axes.user is not None
    return spec.axes.user
