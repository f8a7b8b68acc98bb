"""A clock that only its test advances, so that a busy machine changes no result."""

import time


class ManualClock:
    """Stands in for the module `time` in some modules."""

    def __init__(self, monkeypatch, *modules):
        self._now = float(int(time.time()))
        for module in modules:
            monkeypatch.setattr(module, "time", self)

    def time(self):
        return self._now

    monotonic = perf_counter = time

    def sleep(self, seconds):
        self._now += seconds

    def __getattr__(self, name):
        return getattr(time, name)
