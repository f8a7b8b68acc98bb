"""Targets by the names that their owners use, and hosts of GPUs."""

import pytest

import jaxdist as jd
from jaxdist.cli import plan
from jaxdist.plan import chips, costs, fit, target_names


@pytest.mark.parametrize(
    ("name", "same"),
    [
        ("v5litepod-1", "v5e:1x1"),
        ("v5litepod-8", "v5e:2x4"),
        ("v5litepod-32", "v5e:4x8"),
        ("v6e-256", "v6e:16x16"),
        ("v4-8", "v4:2x2x1"),
        ("v5p-16", "v5p:2x2x2"),
        ("v5p-64", "v5p:2x4x4"),
        ("v5p-256", "v5p:4x4x8"),
    ],
)
def test_a_cloud_tpu_name_maps_to_its_slice(name, same):
    assert target_names.read(name).slice_name == same


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("v5p-384", "write its shape in chips, as v5p:4x4x12"),
        ("v5p-2", "as v5p-8"),
        ("v4-8", "jaxdist inspect compiles for v4; write a chip"),
        ("a100", "a100:4 or 'h100:8\\*2' for two hosts"),
        ("a100:0", "there is no target"),
        ("a100:8*0", "there is no target"),
        ("k80:8", "t4, a100, a100-40gb, l4, l40s, h100, h200, b200"),
    ],
)
def test_a_name_that_cannot_be_planned_for_suggests_a_fix(name, words):
    with pytest.raises(jd.Refused, match=words):
        costs.lay_out(name, 4)


def test_gpus_of_several_hosts_share_the_network_and_not_nvlink():
    def seconds(target, workers=32, **more):
        return costs.all_reduce_seconds(costs.lay_out(target, workers, **more), 1e10)

    # 2 (n - 1) / n of the bytes in a host at 450 GB/s, then of an eighth between four hosts at 50 GB/s.
    expected = 2 * 7 / 8 * 1e10 / 450e9 + 2 * 3 / 4 * 1e10 / 8 / 50e9
    assert seconds("h100:32") == seconds("H100:8*4") == pytest.approx(expected, rel=0.01)
    assert seconds("b200:32") < seconds("h200:32") < seconds("a100:32") < seconds("l40s:32")
    # Each GPU of a worker on two hosts sends its sixteenth.
    assert seconds("h100:8*4", 2, chips=16) == pytest.approx(1e10 / 16 / 50e9, rel=0.01)


@pytest.mark.parametrize(
    ("target", "workers", "each", "words"),
    [
        ("a100:4*2", 8, 1, ""),
        ("a100:4", 16, 1, ""),
        ("a100:16", 1, 16, ""),
        ("v5litepod-8", 4, 1, ""),
        ("a100:4*4", 8, 1, "hosts: 2 of 4 have no worker; write --workers 16"),
        (
            "a100:4*2",
            16,
            1,
            "16 are needed, and there are 8; write --workers 8, or --target 'a100:4*4'",
        ),
    ],
)
def test_workers_fill_the_hosts_that_a_target_names(target, workers, each, words):
    lines = "".join(fit.idle_hosts(target, costs.lay_out(target, workers, chips=each)))
    assert words in lines
    assert bool(lines) == bool(words)


def test_a_plan_begins_with_the_workers_that_fill_a_small_target():
    assert plan._usual_workers("a100:4", 1) == [4, 64, 256, 1024, 4096]
    assert plan._usual_workers("l40s:3", 1) == [3]
    assert plan._usual_workers("h100:8*4", 2) == [16]
    assert plan._usual_workers("v5p:16x20x28", 1) == [64, 256, 1024, 4096]


def test_a_run_on_a_gpu_knows_its_peak():
    assert [chips.peak_of(f"NVIDIA {kind}") for kind in ("L40S", "B200", "GB200")] == [
        362e12,
        2250e12,
        2500e12,
    ]
