"""Lists the attributes of NNX modules, so that a caller can see which of them a function has set."""

from typing import Any

import jax

from jaxdist.adapter.leaves import format_path, is_module, list_leaves


def find_modules(model: Any) -> dict[str, Any]:
    """The NNX modules of a model by path."""
    return {
        format_path(x.path): x.value for x in list_leaves(model, is_module) if is_module(x.value)
    }


def list_attributes(modules: dict[str, Any]) -> dict[str, Any]:
    """The Python numbers of NNX modules by path, and None for each array that should outlast a step."""
    if not modules:
        return {}
    from flax import nnx

    attributes: dict[str, Any] = {}
    for path, x in nnx.iter_graph(modules):
        is_record = isinstance(x, nnx.Intermediate | nnx.Perturbation | nnx.RngState)
        if isinstance(x, nnx.Variable | jax.Array) and not is_record:
            attributes[format_path(path)] = None
        if not is_module(x):
            continue
        for name, value in vars(x).items():
            if type(value) in (int, float):
                attributes[format_path((*path, name))] = repr(value)
            elif isinstance(value, jax.Array):
                attributes[format_path((*path, name))] = None
    return {path.lstrip("/"): x for path, x in attributes.items()}
