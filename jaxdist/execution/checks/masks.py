"""Warns if an optax mask matches nothing in an NNX module because it expects another spelling of paths.

The pytree that an optimizer gets depends on what else the module contains: a path may end in `.kernel.value`
or in `['kernel']`, and may begin with `['params']`.
"""

import contextlib
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist.adapter.leaves import is_module
from jaxdist.adapter.split_model import SplitModel, get_trained_part, make_other_views
from jaxdist.type_aliases import PyTree
from jaxdist.utils.result_warnings import warn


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


def warn_of_missed_names(optimizer: optax.GradientTransformation | None, shapes: Any) -> None:
    """Warns if an optimizer ignores the paths of a split module, but would use them in another spelling."""
    # Most optimizers read no paths. For the others, this check traces the update several times.
    if optimizer is None or not _is_nnx_module(shapes) or not _reads_paths(optimizer):
        return

    views = _list_accepted_views(optimizer, shapes)
    used_view, finds_paths = next(views, ({}, True))  # The optimizer gets the first one.
    if not finds_paths and any(would_find for _, would_find in views):
        last_path, _ = jax.tree.leaves_with_path(used_view)[-1]
        path = jax.tree_util.keystr(last_path)
        warn(
            f"the optimizer picks arrays by their paths, but finds none in this module, where a path reads "
            f"{path}; write its mask or labels with jd.select, as in mask=jd.select(model, '**/kernel')",
            stacklevel=5,
        )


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


def _list_accepted_views(
    optimizer: optax.GradientTransformation, shapes: PyTree
) -> Iterator[tuple[PyTree, bool]]:
    """Each spelling of the trained arrays that the optimizer accepts, and whether its paths matter there."""
    for view in (shapes, *make_other_views(shapes)):
        tree = get_trained_part(view)
        depends_on_paths = _depends_on_paths(optimizer, tree)
        if depends_on_paths is not None:
            yield tree, depends_on_paths


def _depends_on_paths(optimizer: optax.GradientTransformation, tree: PyTree) -> bool | None:
    """Whether an update differs from that of the same arrays without names; None if it fails for the tree."""
    nameless = {"_": {f"_{i:09}": x for i, x in enumerate(jax.tree.leaves(tree))}}
    program = _update_jaxpr(optimizer, tree)
    if program is None:
        return None
    return program != _update_jaxpr(optimizer, nameless)


def _update_jaxpr(optimizer: optax.GradientTransformation, tree: PyTree) -> str | None:
    try:
        return str(jax.make_jaxpr(lambda x: optimizer.update(x, optimizer.init(x), x)[0])(tree))
    except Exception:
        return None
