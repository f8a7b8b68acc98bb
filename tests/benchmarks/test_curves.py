"""The pictures of results: their labels, and that the same curves give the same file."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.convergence import curves
from jaxdist.run.reports.svg_curves import spread_apart

CURVES = {
    name: [[(10, 0.1), (20, end)], [(10, 0.2), (20, end + 0.1)]]
    for name, end in (("ring", 0.5), ("gossip", 0.5), ("diloco", 0.8))
}


MANY = {f"{name}_{number}": seeds for name, seeds in CURVES.items() for number in range(3)}


@pytest.mark.medium
@pytest.mark.parametrize("shown", [CURVES, MANY])
def test_a_plot_names_every_config_and_does_not_change_by_itself(tmp_path, shown):
    files = [tmp_path / "first.svg", tmp_path / "second.svg"]
    for file in files:
        curves.draw(shown, file, metric="test/accuracy")
    text = files[0].read_text("utf-8")
    assert all(f">{name}<" in text for name in ("step", "test/accuracy", *shown))
    assert text == files[1].read_text("utf-8")


@given(st.lists(st.floats(0, 1), min_size=1, max_size=10))
def test_labels_keep_their_order_and_distance_and_stay_in_the_plot(places):
    moved = spread_apart(sorted(places), 0, 1, gap=0.1)
    assert np.all(np.diff(moved) >= 0.1 - 1e-9)
    assert min(moved) >= 0
    assert max(moved) <= 1 + 1e-9
