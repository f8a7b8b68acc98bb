"""Finds what a model does to its own trained weights: the writes of NNX, and the constraints of Keras."""

from collections.abc import Callable
from functools import partial
from typing import Any

import jax

from jaxdist import worker
from jaxdist.adapter.keras_layers import Constraint, watch_keras
from jaxdist.adapter.leaves import Path
from jaxdist.adapter.nnx_writes import Write, trace_writes, watch_writes
from jaxdist.adapter.split_model import list_entries
from jaxdist.execution.loss.model_calls import Inputs, Weights
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.annotations import wraps
from jaxdist.worker.lanes import are_per_worker

Change = Callable[[Params], Params]


class WeightChanges:
    """Learns the changes from the traces of a loss.

    Attributes:
      writes: what the loss writes to weights, by their paths.
      constraints: the constraints of weights, by their paths.
    """

    def __init__(self, loss_fn: Callable[..., Any]) -> None:
        self._loss_fn = loss_fn
        self._has_traced_writes = False
        self.writes: dict[Path, Write] = {}
        self.constraints: dict[Path, Constraint] = {}

    def watch(self, loss_fn: Callable[..., Any]) -> Callable[..., Any]:
        """Wraps the user's loss, or a function that calls it."""

        def call_again(model: Any, inputs: Any) -> None:
            args, options = inputs
            self._loss_fn(model, *args, **options)

        @wraps(loss_fn)
        def loss(model: Any, *args: Any, **options: Any) -> Any:
            with watch_keras(model, self.constraints), watch_writes() as writes:
                result = loss_fn(model, *args, **options)
            if writes and not self._has_traced_writes:
                self.writes = trace_writes(call_again, model, (args, options))
                self._has_traced_writes = True
            return result

        return loss

    def make_options(self, weights: Weights, inputs: Inputs) -> dict[str, Change]:
        """The arguments by which the `update` of `with_untrained` applies the changes in this step."""
        writes = {path: x for path, x in self.writes.items() if not x.reads_inputs}
        if not (writes or self.constraints):
            return {}

        layout = inputs.layout
        model = weights.trained if layout is None else layout.join(*weights, inputs.mutable)
        arrays = {entry.path: x for entry, x in list_entries(model)}
        paths = _list_paths(weights.trained, arrays)

        options = {}
        if not writes.keys().isdisjoint(paths):
            operands = {path for write in writes.values() for path in write.operands.values()}
            operands -= set(paths)
            untrained = {path: x for path, x in arrays.items() if path in operands}
            # A write reads no examples, so workers that share their weights have equal operands.
            if untrained and not all(are_per_worker(jax.tree.leaves(weights.trained))):
                first = _take_first_lane(list(untrained.values()))
                untrained = dict(zip(untrained, first, strict=True))
            options["write"] = partial(_write, writes, paths, untrained)
        if not self.constraints.keys().isdisjoint(paths):
            options["project"] = partial(_project, self.constraints, paths)
        return options


def _list_paths(trained: Params, arrays: dict[Path, jax.Array]) -> list[Path]:
    """The path in the model of each leaf of the trained weights."""
    paths = {id(x): path for path, x in arrays.items()}
    return [paths[id(x)] for x in jax.tree.leaves(trained)]


def _write(
    writes: dict[Path, Write], paths: list[Path], untrained: dict[Path, jax.Array], params: Params
) -> Params:
    leaves, structure = jax.tree.flatten(params)
    arrays = untrained | dict(zip(paths, leaves, strict=True))
    for position, path in enumerate(paths):
        if path in writes:
            leaves[position] = writes[path].compute(arrays).astype(arrays[path].dtype)
    return structure.unflatten(leaves)


def _take_first_lane(tree: PyTree) -> PyTree:
    """The arrays of the first worker on this device, as a value that its workers share."""

    def take_first(_: PyTree, lanes: PyTree) -> tuple[PyTree, PyTree]:
        return (), jax.tree.map(lambda x: x[0], lanes)

    _, first = worker.together(lambda _, own: ((), own), take_first, (), tree)
    return first


def _project(constraints: dict[Path, Constraint], paths: list[Path], params: Params) -> Params:
    leaves, structure = jax.tree.flatten(params)
    for position, path in enumerate(paths):
        if path in constraints:
            leaves[position] = constraints[path](leaves[position]).astype(leaves[position].dtype)
    return structure.unflatten(leaves)
