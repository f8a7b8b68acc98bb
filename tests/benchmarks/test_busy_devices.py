"""The counts of the benchmark of busy devices hold, and its stand-in device notices a late host."""

from unittest import mock

import pytest

from benchmarks.harness import stand_in_device
from benchmarks.speed import busy_devices

pytestmark = pytest.mark.usefixtures("standard_promotion")


@pytest.mark.slow
@pytest.mark.essential
def test_jaxdist_uses_all_devices_once_and_reads_few_arrays():
    table = busy_devices.measure(layers=2, rounds=0, target="")
    assert table.splitlines()[2:7] == [
        "| devices used | 8 | 8 |",
        "| blocking reads in a report of 10 steps | 10 | 1 |",
        "| blocking reads in a save, besides its copy | 0 | 2 |",
        "| passes of a test example through the model | 1 | 1 |",
        "| bytes not overlapped on H100s (%) | not measured | not measured |",
    ]


@pytest.mark.slow
def test_every_time_is_measured(monkeypatch):
    monkeypatch.setattr(busy_devices, "SAVE_EVERY", 30)
    monkeypatch.setattr(busy_devices, "STEP_SECONDS", 0.001)
    times = busy_devices.time_host(devices=1, layers=1, rounds=1)
    assert [len(pair) for pair in times.values()] == [2] * 6
    assert all(float(x.split()[0].replace(",", "")) >= 0 for pair in times.values() for x in pair)


def test_the_stand_in_device_idles_only_while_it_has_no_step(monkeypatch):
    device = stand_in_device.StandInDevice(step_seconds=2.0)
    clock = mock.Mock()
    monkeypatch.setattr(stand_in_device, "time", clock)
    # The steps end at 2, 4, 6 and 12.
    for step, dispatch_time in enumerate([0.0, 1.0, 4.0, 10.0]):
        clock.perf_counter.return_value = dispatch_time
        device.note_dispatch(step)
        device.compute(step).block_until_ready()
    assert device.compute_idle_share(range(1, 3)) == 0
    assert device.compute_idle_share(range(1, 4)) == pytest.approx(0.4)
