"""What the adapter needs from Flax NNX: the graph of modules, all paths of tied arrays, and modes."""

import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
from jax.core import Tracer

from jaxdist.adapter.leaves import Leaf, Path, is_module, list_leaves
from jaxdist.type_aliases import PyTree
from jaxdist.utils.annotations import read_signature


def split(modules: Sequence[Any]) -> tuple[Any, PyTree, list[list[Path]]]:
    """The graph and the state of modules, which may share submodules, and the groups of paths that are tied.

    Every path begins with the index of its module.
    """
    from flax import nnx

    modules = _mark_traced_arrays([*modules])
    graph, state = nnx.split(modules)
    # NNX gives each attribute its own array, also if two of them hold the same one.
    ties = nnx.find_duplicates(modules, only=(nnx.Variable, nnx.Pytree))
    return graph, state, ties


def merge(graph: Any, state: PyTree) -> list[Any]:
    """The opposite of `split`: new modules."""
    from flax import nnx

    return nnx.merge(graph, state)


def list_arrays(modules: Sequence[Any]) -> list[Leaf]:
    """The arrays that modules have now."""
    from flax import nnx

    _, state = nnx.split(_mark_traced_arrays([*modules]))
    return list_leaves(state)


def is_kind(variable: type | None, name: str) -> bool:
    """Whether a type of variable is the one of NNX with this name, or derives from it."""
    return variable is not None and issubclass(variable, getattr(sys.modules["flax.nnx"], name))


def _mark_traced_arrays(modules: list[Any]) -> list[Any]:
    """Marks every traced array attribute of the modules as NNX data.

    NNX treats an array as a static attribute if the module is made under a trace, as by `nnx.eval_shape`.
    """
    from flax import nnx

    def find_traced_attributes(modules: list[Any]) -> Iterator[tuple[Any, str, Any]]:
        for _, node in nnx.iter_graph(modules):
            if not is_module(node):
                continue
            for name, x in vars(node).items():
                if isinstance(x, Tracer | jax.ShapeDtypeStruct):
                    yield node, name, x

    if not any(find_traced_attributes(modules)):
        return modules
    modules = nnx.clone(modules)
    for node, name, x in [*find_traced_attributes(modules)]:
        setattr(node, name, nnx.data(x))
    return modules


def list_tied_paths(path: Path, ties: Sequence[Sequence[Path]]) -> list[Path]:
    """Every path of an array, beginning with the given one.

    >>> list_tied_paths(("a", "w"), [[("a",), ("b",)], [("a", "w"), ("c", "w")]])
    [('a', 'w'), ('b', 'w'), ('c', 'w')]
    """
    paths = [path]
    # A path uses each tie once, because submodules that refer to each other would give infinitely many paths.
    unused_ties = {path: list(ties)}
    for current_path in paths:  # The list grows during this breadth-first search.
        for tie in unused_ties[current_path]:
            prefix, *aliases = tie
            if current_path[: len(prefix)] != prefix:
                continue
            for alias in aliases:
                new_path = (*alias, *current_path[len(prefix) :])
                if new_path in unused_ties or _is_cycle(prefix, alias):
                    continue
                paths.append(new_path)
                unused_ties[new_path] = [x for x in unused_ties[current_path] if x is not tie]
    return paths


def has_cycle(ties: Sequence[Sequence[Path]]) -> bool:
    """Whether a submodule refers back to one that holds it, so that JAX cannot flatten the module."""
    return any(a != b and _is_cycle(a, b) for tie in ties for a in tie for b in tie)


def _is_cycle(a: Path, b: Path) -> bool:
    return a[: len(b)] == b[: len(a)]


def set_evaluation_mode(module: Any) -> None:
    """Turns dropout off, lets batch normalization use its running statistics, and calls `eval`."""
    from flax import nnx

    flags: dict[str, Any] = {"deterministic": True, "use_running_average": True}
    for _, node in nnx.iter_graph(module):  # This does what `nnx.view` does, but in place.
        if is_module(node) and hasattr(node, "set_view"):
            names = flags.keys() & read_signature(node.set_view).parameters.keys()
            if names and _accepts_arguments(node.set_view, **dict.fromkeys(names, True)):
                node.set_view(**dict.fromkeys(names, True))
    module.set_attributes(raise_if_not_found=False, **flags)

    # A module may override `eval` to set flags of its own, or use that name for a function of its inputs.
    eval_method = type(module).eval
    if _accepts_arguments(eval_method, module):
        eval_method(module)


def _accepts_arguments(function: Callable[..., object], *args: object, **options: object) -> bool:
    try:
        read_signature(function).bind(*args, **options)
    except TypeError:
        return False
    return True
