"""Chooses the spelling of an NNX module's paths in which the mask of an optimizer finds its arrays.

The pytree that an optimizer gets depends on what else the module contains: a path may end in `.kernel.value`
or in `['kernel']`, and may begin with `['params']`.
"""

import contextlib
import functools
import operator
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist.adapter.leaves import is_module
from jaxdist.adapter.split_model import SplitModel, get_trained_part, make_other_views
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree


@jax.tree_util.register_pytree_with_keys_class
class _Probe:
    """A pytree of one array, which records whether it was flattened with paths."""

    def __init__(self, x: Any, asked: set[bool]) -> None:
        self.x = x
        self.asked = asked

    def tree_flatten(self) -> tuple[tuple[Any], Any]:
        return (self.x,), self.asked

    def tree_flatten_with_keys(self) -> tuple[list[Any], Any]:
        self.asked.add(True)
        return [(jax.tree_util.DictKey("_"), self.x)], self.asked

    @classmethod
    def tree_unflatten(cls, asked: set[bool], children: Any) -> _Probe:
        return cls(children[0], asked)


def choose_view(optimizer: optax.GradientTransformation | None, model: Any) -> Any:
    """A split module in another spelling if the optimizer uses its paths only there; else the model."""
    # Most optimizers read no paths. For the others, the update is traced several times.
    if optimizer is None or not _is_nnx_module(model):
        return model
    leaves, structure = jax.tree.flatten(model)
    shapes = tuple(jax.ShapeDtypeStruct(jnp.shape(x), x.dtype) for x in leaves)
    position, is_ambiguous = _find_view(optimizer, structure, shapes)
    chosen = model if position == 0 else [model, *make_other_views(model)][position]
    if is_ambiguous:
        last_path, _ = jax.tree.leaves_with_path(get_trained_part(chosen))[-1]
        raise Refused(
            "the optimizer picks other arrays by their paths than under nnx.Optimizer, because a path reads "
            f"{jax.tree_util.keystr(last_path)} here; write its mask or labels with jd.select, as in "
            "mask=jd.select(model, '**/kernel')"
        )
    return chosen


@functools.lru_cache(maxsize=8)  # A trainer traces its initial state several times.
def _find_view(
    optimizer: optax.GradientTransformation, structure: Any, shapes: Any
) -> tuple[int, bool]:
    """The first view whose paths matter, and whether those of `nnx.Optimizer` matter in another way."""
    if not _reads_paths(optimizer):
        return 0, False
    model = structure.unflatten(shapes)
    trees = [get_trained_part(view) for view in (model, *make_other_views(model))]
    for position, tree in enumerate(trees):
        program = _trace_with_paths(optimizer, tree)
        if program is None:
            continue
        of_state = trees[-1]  # This view has the paths that `nnx.Optimizer` gives a mask.
        has_same_order = all(
            map(operator.is_, jax.tree.leaves(tree), jax.tree.leaves(of_state), strict=False)
        )
        is_ambiguous = has_same_order and _trace_with_paths(optimizer, of_state) not in (
            None,
            program,
        )
        return position, is_ambiguous
    return 0, False


def _is_nnx_module(shapes: PyTree) -> bool:
    if isinstance(shapes, SplitModel):
        return shapes.layout.structure.is_module
    return is_module(shapes)


def _reads_paths(optimizer: optax.GradientTransformation) -> bool:
    asked: set[bool] = set()

    def probe() -> None:  # JAX itself would ask for the paths of a result
        params: Any = {"_": _Probe(jnp.zeros((2, 2)), asked)}
        optimizer.init(params)

    with contextlib.suppress(Exception):  # a mask may fail on other parameters in any way
        jax.eval_shape(probe)
    return bool(asked)


def _trace_with_paths(optimizer: optax.GradientTransformation, tree: PyTree) -> str | None:
    """The update of a tree; None if it fails, or equals that of the same arrays without names."""
    nameless = {"_": {f"_{i:09}": x for i, x in enumerate(jax.tree.leaves(tree))}}
    program = _update_jaxpr(optimizer, tree)
    return None if program is None or program == _update_jaxpr(optimizer, nameless) else program


def _update_jaxpr(optimizer: optax.GradientTransformation, tree: PyTree) -> str | None:
    try:
        return str(jax.make_jaxpr(lambda x: optimizer.update(x, optimizer.init(x), x)[0])(tree))
    except Exception:
        return None
