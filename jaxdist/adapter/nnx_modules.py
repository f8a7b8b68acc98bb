"""What the adapter needs from Flax NNX: the graph of modules, all paths of tied arrays, and modes."""

import inspect
import sys
from collections.abc import Iterator, Sequence
from typing import Any

import jax
from jax.core import Tracer

from jaxdist.adapter.leaves import Leaf, Path, is_module, leaves_of
from jaxdist.type_aliases import PyTree


def split(modules: Sequence[Any]) -> tuple[Any, PyTree, list[list[Path]]]:
    """The graph and the state of modules, which may share submodules, and the groups of paths that are tied.

    Every path begins with the index of its module.
    """
    from flax import nnx

    modules = _with_traced_arrays([*modules])
    graph, state = nnx.split(modules)
    # NNX gives each attribute its own array, also if two of them hold the same one.
    ties = nnx.find_duplicates(modules, only=(nnx.Variable, nnx.Pytree))
    return graph, state, ties


def merge(graph: Any, state: PyTree) -> list[Any]:
    """The opposite of `split`: new modules."""
    from flax import nnx

    return nnx.merge(graph, state)


def arrays_of(modules: Sequence[Any]) -> list[Leaf]:
    """The arrays that modules have now."""
    from flax import nnx

    return leaves_of(nnx.split(_with_traced_arrays([*modules]))[1])


def is_kind(variable: type | None, name: str) -> bool:
    """Whether a type of variable is the one of NNX with this name, or derives from it."""
    return variable is not None and issubclass(variable, getattr(sys.modules["flax.nnx"], name))


def _with_traced_arrays(modules: list[Any]) -> list[Any]:
    """Marks every traced array attribute of the modules as NNX data.

    NNX treats an array as a static attribute if the module is made under a trace, as by `nnx.eval_shape`.
    """
    from flax import nnx

    def traced(modules: list[Any]) -> Iterator[tuple[Any, str, Any]]:
        for _, node in nnx.iter_graph(modules):
            for name, x in vars(node).items() if is_module(node) else ():
                if isinstance(x, Tracer | jax.ShapeDtypeStruct):
                    yield node, name, x

    if not any(traced(modules)):
        return modules
    modules = nnx.clone(modules)
    for node, name, x in [*traced(modules)]:
        setattr(node, name, nnx.data(x))
    return modules


def all_paths(path: Path, ties: Sequence[Sequence[Path]]) -> list[Path]:
    """Every path of an array, beginning with the given one.

    >>> all_paths(("a", "w"), [[("a",), ("b",)], [("a", "w"), ("c", "w")]])
    [('a', 'w'), ('b', 'w'), ('c', 'w')]
    """
    paths, unused = [path], {path: [*ties]}
    for known in paths:
        for tie in unused[known]:
            first, *others = tie
            for other in others if known[: len(first)] == first else ():
                new = (*other, *known[len(first) :])
                if new not in unused and not _is_cycle(first, other):
                    paths.append(new)
                    # Submodules that refer to each other would give infinitely many paths.
                    unused[new] = [x for x in unused[known] if x is not tie]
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
    for _, node in nnx.iter_graph(module):  # as `nnx.view`, but in place
        if is_module(node) and hasattr(node, "set_view"):
            names = flags.keys() & inspect.signature(node.set_view).parameters.keys()
            if names and _accepts(node.set_view, **dict.fromkeys(names, True)):
                node.set_view(**dict.fromkeys(names, True))
    module.set_attributes(raise_if_not_found=False, **flags)
    # A module may override `eval` to set flags of its own, or use that name for a function of its inputs.
    if _accepts(method := type(module).eval, module):
        method(module)


def _accepts(function: Any, *args: Any, **options: Any) -> bool:
    try:
        inspect.signature(function).bind(*args, **options)
    except TypeError:
        return False
    return True
