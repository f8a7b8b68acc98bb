"""Compiled for H100s, the Llama of docs/reference/compiler_options.md hides its messages."""

import pytest
from support.compilers import require_devices

from benchmarks.accelerators import overlap

pytestmark = [
    pytest.mark.slow,
    pytest.mark.tpu,
    pytest.mark.timeout(1800),
    pytest.mark.usefixtures("standard_promotion"),
]


def read(case, *, tuned=True):
    require_devices("h100:8")
    return overlap.read_overlap(overlap.lower_case(case, tuned=tuned).compile())


def test_fsdp_hides_nine_tenths_of_its_bytes_with_little_more_memory():
    untuned = read("fsdp", tuned=False)
    tuned = read("fsdp")
    assert tuned.exposed_share <= 0.1
    assert tuned.sent_bytes <= untuned.sent_bytes
    assert tuned.peak_bytes <= 1.15 * untuned.peak_bytes


def test_all_reduce_overlaps_as_much_as_plain_jit():
    untuned = read("plain_jit", tuned=False)
    assert read("all_reduce").exposed_share <= untuned.exposed_share
    assert read("plain_jit").exposed_share < untuned.exposed_share  # The baseline gets all options.
