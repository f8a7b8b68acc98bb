"""Patches of other libraries leave nothing behind, however their blocks overlap."""

import contextlib
import gc
import logging
import math
from concurrent.futures import ThreadPoolExecutor
from types import ModuleType

import pytest
from flax import nnx

from jaxdist.checkpoint import orbax_errors
from jaxdist.execution.loss.batch_stats import written_statistics
from jaxdist.utils import patches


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


def test_a_log_filter_ends_with_its_block_and_keeps_the_filters_of_others(caplog):
    logger = logging.getLogger("a library")
    with patches.log_filter(logger.name, lambda record: record.msg != "ours"):
        logger.addFilter(lambda record: record.msg != "theirs")
        for message in ("ours", "theirs", "other"):
            logger.error(message)
    for message in ("ours", "theirs"):
        logger.error(message)
    assert caplog.messages == ["other", "ours"]


def test_late_reports_of_a_failed_save_are_hidden_until_its_error_is_gone(caplog, monkeypatch):
    # The errors of other tests may keep the real loggers patched.
    monkeypatch.setattr(orbax_errors, "LOGGERS", ["a writer"])

    def reports_after_a_save():
        with orbax_errors.raised_only():
            pass
        logging.getLogger("a writer").error("late", exc_info=ValueError("RESOURCE_EXHAUSTED: full"))
        return len(caplog.messages)

    assert reports_after_a_save() == 1
    with pytest.raises(KeyError) as caught, orbax_errors.raised_only():
        raise KeyError
    assert reports_after_a_save() == 1
    del caught
    gc.collect()
    assert reports_after_a_save() == 2
