"""Warns if an optax mask matches nothing in an NNX module because it expects another spelling of paths.

The pytree that an optimizer gets depends on what else the module contains: a path may end in `.kernel.value`
or in `['kernel']`, and may begin with `['params']`.
"""

import contextlib
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist.adapter.leaves import is_module
from jaxdist.adapter.split_model import SplitModel, other_views, trained_part
from jaxdist.type_aliases import PyTree
from jaxdist.utils.result_warnings import warn


@jax.tree_util.register_pytree_with_keys_class
class _Probe:
    """A pytree of one array, which records whether it was flattened with paths."""

    def __init__(self, x: Any, asked: set[bool]) -> None:
        self.x, self.asked = x, asked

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
    is_split = isinstance(shapes, SplitModel)
    if optimizer is None or not (
        shapes.layout.structure.is_module if is_split else is_module(shapes)
    ):
        return
    asked: set[bool] = set()

    def probe() -> None:  # JAX itself would ask for the paths of a result
        params: Any = {"_": _Probe(jnp.zeros((2, 2)), asked)}
        optimizer.init(params)

    with contextlib.suppress(Exception):  # a mask may fail on other parameters in any way
        jax.eval_shape(probe)
    if not asked:  # as for most optimizers; the rest of this check traces the update several times
        return
    trees = map(trained_part, (shapes, *other_views(shapes)))
    known = ((tree, x) for tree in trees if (x := _depends_on_paths(optimizer, tree)) is not None)
    used, matters = next(known, ({}, True))  # the first pytree that the optimizer takes
    if not matters and any(x for _, x in known):
        path = jax.tree_util.keystr(jax.tree.leaves_with_path(used)[-1][0])
        warn(
            f"the optimizer picks arrays by their paths, but finds none in this module, where a path reads "
            f"{path}; write its mask or labels with jd.select, as in mask=jd.select(model, '**/kernel')",
            stacklevel=5,
        )


def _depends_on_paths(optimizer: optax.GradientTransformation, tree: PyTree) -> bool | None:
    """Whether an update differs from that of the same arrays without names; None if it fails for the tree."""
    nameless = {"_": {f"_{i:09}": x for i, x in enumerate(jax.tree.leaves(tree))}}
    program = _update_jaxpr(optimizer, tree)
    return None if program is None else program != _update_jaxpr(optimizer, nameless)


def _update_jaxpr(optimizer: optax.GradientTransformation, tree: PyTree) -> str | None:
    try:
        return str(jax.make_jaxpr(lambda x: optimizer.update(x, optimizer.init(x), x)[0])(tree))
    except Exception:
        return None
