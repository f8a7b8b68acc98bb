"""Chooses the spelling of an NNX module's paths in which the mask of an optimizer finds its arrays.

The pytree that an optimizer gets depends on what else the module contains: a path may end in `.kernel.value`
or in `['kernel']`, and may begin with `['params']`.
"""

import contextlib
import functools
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist.adapter.leaves import is_module
from jaxdist.adapter.split_model import SplitModel, get_trained_part, make_other_views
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
    def tree_unflatten(cls, asked: set[bool], children: Any) -> "_Probe":
        return cls(children[0], asked)


def choose_view(optimizer: optax.GradientTransformation | None, model: Any) -> Any:
    """A split module in another spelling if the optimizer uses its paths only there; else the model."""
    # Most optimizers read no paths. For the others, the update is traced several times.
    if optimizer is None or not _is_nnx_module(model):
        return model
    leaves, structure = jax.tree.flatten(model)
    shapes = tuple(jax.ShapeDtypeStruct(jnp.shape(x), x.dtype) for x in leaves)
    position = _find_view(optimizer, structure, shapes)
    return model if position == 0 else [model, *make_other_views(model)][position]


@functools.lru_cache(maxsize=8)  # A trainer traces its initial state several times.
def _find_view(optimizer: optax.GradientTransformation, structure: Any, shapes: Any) -> int:
    if not _reads_paths(optimizer):
        return 0
    model = structure.unflatten(shapes)
    views = enumerate([model, *make_other_views(model)])
    return next((i for i, view in views if _depends_on_paths(optimizer, get_trained_part(view))), 0)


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


def _depends_on_paths(optimizer: optax.GradientTransformation, tree: PyTree) -> bool:
    """Whether the optimizer accepts a tree, and updates it unlike the same arrays without names."""
    nameless = {"_": {f"_{i:09}": x for i, x in enumerate(jax.tree.leaves(tree))}}
    program = _update_jaxpr(optimizer, tree)
    return program is not None and program != _update_jaxpr(optimizer, nameless)


def _update_jaxpr(optimizer: optax.GradientTransformation, tree: PyTree) -> str | None:
    try:
        return str(jax.make_jaxpr(lambda x: optimizer.update(x, optimizer.init(x), x)[0])(tree))
    except Exception:
        return None
