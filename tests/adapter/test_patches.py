"""Patches of other libraries leave nothing behind, however their blocks overlap."""

import contextlib
import math
from concurrent.futures import ThreadPoolExecutor
from types import ModuleType

import pytest
from flax import nnx

from jaxdist.utils import patches


@contextlib.contextmanager
def written_statistics():
    written = []
    with patches.spy_on(nnx.BatchStat, "set_value", lambda _, value, **__: written.append(value)):
        yield written


def test_an_inherited_method_is_inherited_again_after_an_error():
    with contextlib.suppress(KeyError), written_statistics() as written:
        nnx.BatchStat(0).set_value(1)
        raise KeyError
    assert written == [1]
    assert "set_value" not in vars(nnx.BatchStat)


def test_a_listener_hears_only_its_own_thread():
    variable = nnx.BatchStat(0)
    with written_statistics() as written, ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: nnx.BatchStat(0).set_value(1)).result()
        variable.set_value(2)
    assert written == [2]


def test_blocks_may_end_in_the_order_in_which_they_began():
    library = ModuleType("library")
    library.value = 16
    blocks = [patches.replaced(library, "value", x) for x in (math.isqrt, math.isqrt, str)]
    for block in blocks:
        block.__enter__()
    values = [library.value]
    for block in blocks:
        block.__exit__(None, None, None)
        values.append(library.value)
    assert values == ["4", "4", "16", 16]


def test_a_missing_attribute_gives_a_warning_and_the_block_runs():
    patch = patches.replaced(math, "removed", str, consequence="It is slower.")
    with pytest.warns(RuntimeWarning, match="math.removed, .* It is slower."), patch:
        assert not hasattr(math, "removed")
