"""Finds the variable collections of Flax Linen that hold no weights."""

from collections.abc import Mapping

import jax

from jaxdist.adapter.leaves import Path, is_module, to_path

WEIGHTS = "params"
STATISTICS = "batch_stats"
# The collection of `Module.perturb`, and the usual ones of `Module.sow`. A tuple under any other name may
# hold a weight, so it is trained, and `lost_updates` rejects it if a Linen model gets it.
PERTURBATIONS = "perturbations"
SOWN = ("intermediates", "losses")


def find_state_collections(model: object) -> set[Path]:
    """The paths of the statistics and the sown values in each dict of a model that has the key "params".

    >>> variables = {"params": 1.0, "batch_stats": 2.0, "losses": {"kl": (3.0,)}, "lora": 4.0}
    >>> sorted(find_state_collections(variables))
    [('batch_stats',), ('losses',)]
    """
    nodes = jax.tree.leaves_with_path(model, lambda x: is_module(x) or _is_variables(x))
    paths = set()
    for keys, node in nodes:
        if not _is_variables(node):
            continue
        for name, collection in node.items():
            if _holds_no_weights(name, collection):
                paths.add((*to_path(keys), name))
    return paths


def _holds_no_weights(name: str, collection: object) -> bool:
    if name == PERTURBATIONS:
        return isinstance(collection, Mapping)
    if name in SOWN:
        return _is_sown(collection)
    return name == STATISTICS


def _is_variables(x: object) -> bool:
    return isinstance(x, Mapping) and WEIGHTS in x


def _is_sown(collection: object) -> bool:
    """`Module.sow` appends to a tuple."""
    values = jax.tree.leaves(collection, lambda x: not isinstance(x, Mapping))
    return isinstance(collection, Mapping) and all(type(x) is tuple for x in values)
