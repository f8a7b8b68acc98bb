"""The temporary memory of a step gets huge pages in a script, and older memory is left alone."""

import mmap
import re
import threading
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.execution import page_advisor
from jaxdist.processes import huge_pages

pytestmark = pytest.mark.skipif(
    not huge_pages.must_be_requested(), reason="huge pages are not given on request"
)


def map_block():
    """A large block. Its inaccessible neighbors keep Linux from merging it with others."""
    size = 2 * page_advisor.LARGE_BYTES
    protections = 0, mmap.PROT_READ | mmap.PROT_WRITE, 0
    return [mmap.mmap(-1, size, mmap.MAP_PRIVATE, protection) for protection in protections]


def is_advised(block):
    address = np.frombuffer(block).ctypes.data
    pattern = r"(?ms)^([0-9a-f]+)-([0-9a-f]+) .*?^VmFlags:(.*?)$"
    for start, end, flags in re.findall(pattern, Path("/proc/self/smaps").read_text()):
        if int(start, 16) <= address < int(end, 16):
            return "hg" in flags.split()
    raise AssertionError("the block is not mapped")


def watchers():
    return {x for x in threading.enumerate() if x.name == "jaxdist-pages"}


def join_watchers():
    for thread in watchers():
        thread.join(30)
    assert not watchers()


def test_only_new_blocks_get_huge_pages_and_the_thread_ends_with_the_step():
    result = (), {"loss": jnp.zeros(())}
    older = map_block()
    advisor = page_advisor.PageAdvisor()
    advisor.run(lambda: result)
    newer = map_block()

    def step():
        deadline = time.monotonic() + 30
        while not is_advised(newer[1]) and time.monotonic() < deadline:
            newer[1].madvise(mmap.MADV_DONTNEED)
            np.sqrt(1.0, out=np.frombuffer(newer[1]))
        return result

    advisor.run(step)
    join_watchers()
    assert is_advised(newer[1])
    assert not is_advised(older[1])


@pytest.mark.parametrize(
    ("tunables", "watched"), [("", page_advisor.PATIENCE_STEPS), ("glibc.malloc.hugetlb=0", 0)]
)
def test_small_steps_are_watched_only_at_first_and_never_against_the_users_choice(
    monkeypatch, tunables, watched
):
    starts = []
    monkeypatch.setenv(huge_pages.VARIABLE, tunables)
    monkeypatch.setattr(page_advisor.PageAdvisor, "_start_thread", lambda self: starts.append(self))
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), lambda w, x, key: (w @ x, {}), workers=1)
    state = trainer.init(jnp.ones(2))
    for _ in range(2 * page_advisor.PATIENCE_STEPS):
        state, _ = trainer.step(state, np.ones((1, 2), np.float32))
    assert len(starts) == watched


def test_the_thread_ends_after_an_error_a_trace_and_a_deleted_result():
    advisor = page_advisor.PageAdvisor()
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            advisor.run(lambda: 1 / 0)
    join_watchers()
    jax.eval_shape(lambda x: advisor.run(lambda: ((), {"loss": x})), 1.0)
    join_watchers()
    advisor.run(lambda: ((), {"loss": jnp.zeros(())}))[1]["loss"].delete()
    join_watchers()
