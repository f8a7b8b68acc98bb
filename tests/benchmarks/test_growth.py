"""The section about growth: its slopes, its table and its picture."""

import doctest

from benchmarks import growth


def test_the_doctests_pass():
    assert doctest.testmod(growth).failed == 0


def test_the_plot_names_every_line(tmp_path):
    lines = [growth.Growth("leaves", (1, 10), (cost, 10 * cost), of=f"{cost} s") for cost in (1, 2)]
    growth.draw([growth.Growth("workers", (1, 8), (0.1, 0.8)), *lines], tmp_path / "growth.svg")
    text = (tmp_path / "growth.svg").read_text("utf-8")
    assert all(f">{name}<" in text for name in ("workers", "leaves", "1 s", "2 s"))
