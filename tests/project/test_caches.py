"""A test finds the caches of the package empty, except those that hold only constants."""

import pkgutil
import re

import numpy as np
import pytest
from harness import caches
from support.source_tree import module_of, python_files

from jaxdist.execution.rewrites import spread_constraints

# A function or a method, and not a closure, whose cache would end with the call that has made it.
CACHED_FUNCTION = re.compile(r"^@(?:functools\.)?(?:lru_)?cache\b.*\n(?:@.*\n)*def (\w+)", re.M)


@pytest.mark.parametrize("turn", range(2))
def test_a_cache_that_an_earlier_test_has_filled_is_empty(turn):
    assert spread_constraints.find_primitive.cache_info().currsize == 0
    spread_constraints.find_primitive()


@pytest.mark.medium
def test_every_cache_of_the_source_is_found():
    names = {
        ".".join([*module_of(path), name])
        for path, text in python_files("jaxdist").items()
        for name in CACHED_FUNCTION.findall(text)
    }
    for name in names:
        pkgutil.resolve_name(name)
    assert {*caches.KEPT} < names <= caches.list_caches().keys()


@pytest.mark.medium
@pytest.mark.parametrize("name", caches.KEPT)
def test_a_cache_that_is_kept_gives_only_arrays_that_cannot_be_changed(name):
    data = pkgutil.resolve_name(name.rpartition(".")[0]).load()
    assert isinstance(data, tuple)
    assert all(isinstance(array, np.ndarray) and not array.flags.writeable for array in data)
