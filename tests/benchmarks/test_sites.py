"""The benchmarks of sites compute their figures correctly, and let the programs take turns."""

import doctest

from benchmarks.cross_site import sites
from benchmarks.harness import environments


def test_the_doctests_pass():
    assert not doctest.testmod(sites).failed


def test_the_second_runs_are_in_reverse_order_and_each_counts_for_its_program(monkeypatch):
    numbers = iter(range(1, 7))
    monkeypatch.setattr(environments, "interpreter", str)
    monkeypatch.setattr(sites, "isolated", lambda _, delay, **rest: {str(delay): next(numbers)})
    assert sites.measure(scenarios=("link",)).splitlines()[2:] == [
        "| 4 | 3.5 (1.0–6.0) | 3.5 (2.0–5.0) |",
        "| 9 |  | 3.5 (3.0–4.0) |",
    ]
