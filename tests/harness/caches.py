"""Empties the caches of the package, so that no test profits from what an earlier one has computed."""

import functools
import sys
from types import ModuleType

CACHED_FUNCTION = type(functools.cache(print))
# `tests/project/test_caches.py` shows that these hold only constants. Each takes a second or more to fill.
KEPT = ("jaxdist.data.digits.load", "jaxdist.tasks.signal_classification.mnist1d._generate")


@functools.cache
def find_caches(module: ModuleType) -> dict:
    """The cached functions and methods of a module, by their full names."""
    found = {}
    for name, value in vars(module).items():
        if isinstance(value, type) and value.__module__ == module.__name__:
            found |= {f"{name}.{key}": getattr(x, "__func__", x) for key, x in vars(value).items()}
        else:
            found[name] = value
    return {
        f"{module.__name__}.{name}": x for name, x in found.items() if type(x) is CACHED_FUNCTION
    }


def list_caches() -> dict:
    """The caches of all modules of the package that have been imported."""
    modules = [x for name, x in sys.modules.copy().items() if name.startswith("jaxdist.") and x]
    return {name: cache for module in modules for name, cache in find_caches(module).items()}


@functools.lru_cache(1)
def _list_emptied_caches(module_count: int) -> list:
    """The search takes longer than most tests, so it is repeated only after an import."""
    return [x for x in list_caches().values() if f"{x.__module__}.{x.__name__}" not in KEPT]


def clear():
    for cache in _list_emptied_caches(len(sys.modules)):
        cache.cache_clear()
    # A batch that an earlier test has left in memory must not get one of the same shape rejected.
    if served_batches := sys.modules.get("jaxdist.data.served_batches"):
        served_batches._noted_streams.clear()
        served_batches._served.clear()
