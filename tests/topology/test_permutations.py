"""Invariants of edge colorings, completed permutations and shifts."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from jaxdist.topology.permutations import as_shift, complete, edge_color


def _check_coloring(senders, receivers, size):
    """Proper, and with no more colors than the highest degree."""
    colors = edge_color(senders, receivers, size=size)
    degree = max(
        np.bincount(senders, minlength=size).max(), np.bincount(receivers, minlength=size).max()
    )
    assert colors.dtype == np.int32
    assert colors.min() >= 0
    assert len(np.unique(colors)) == colors.max() + 1 == degree
    for ends in (senders, receivers):
        assert len({*zip(colors.tolist(), np.asarray(ends).tolist(), strict=True)}) == len(colors)


sizes = st.integers(1, 9)
multigraphs = sizes.flatmap(
    lambda n: st.tuples(
        st.just(n),
        st.lists(st.tuples(st.integers(0, n - 1), st.integers(0, n - 1)), min_size=1, max_size=60),
    )
)
partials = sizes.flatmap(
    lambda n: st.tuples(st.permutations(range(n)), st.lists(st.booleans(), min_size=n, max_size=n))
)


@pytest.mark.medium
@given(multigraphs)
def test_a_coloring_is_proper_and_uses_exactly_the_highest_degree(graph):
    size, edges = graph
    senders, receivers = np.array(edges).T
    _check_coloring(senders, receivers, size)


@pytest.mark.parametrize(("size", "degree"), [(64, 12), (4096, 12)])
def test_regular_multigraphs_of_any_size_are_colored(size, degree):
    generator = np.random.default_rng(0)
    senders = np.concatenate([generator.permutation(size) for _ in range(degree)])
    receivers = np.tile(np.arange(size), degree)
    order = generator.permutation(len(senders))
    _check_coloring(senders[order], receivers[order], size)


def test_a_long_alternating_path_is_followed_to_its_end():
    # Two colors zigzag along the whole path before its two ends are joined: everything must swap.
    size = 500
    senders = [*range(size), *range(size - 1), size - 1]
    receivers = [*range(size), *range(1, size), 0]
    _check_coloring(senders, receivers, size)


def test_no_edges_have_no_colors():
    colors = edge_color([], [], size=3)
    assert colors.shape == (0,)
    assert colors.dtype == np.int32


@given(partials)
def test_completion_is_a_permutation_that_keeps_what_was_given(partial):
    order, kept = partial
    source = np.where(kept, order, -1)
    full = complete(source)
    assert full.dtype == np.int32
    assert sorted(full.tolist()) == list(range(len(source)))
    assert (full[kept] == source[kept]).all()


@given(partials)
def test_an_idle_worker_keeps_its_own_unless_it_is_a_source(partial):
    order, kept = partial
    source = np.where(kept, order, -1)
    full = complete(source)
    for worker in np.flatnonzero(source == -1):
        assert (full[worker] == worker) == (worker not in source)


def test_completion_leaves_what_it_was_given_unchanged():
    source = np.array([-1, 0, -1])
    complete(source)
    assert source.tolist() == [-1, 0, -1]


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ([1, 1, -1], r"receivers \[0, 1\] share sender 1.*edge_color"),
        ([3, 0, 1], r"receiver 0 has sender 3, which is not in 0\.\.2; write -1"),
        ([0, -2, 1], r"receiver 1 has sender -2, which is not in 0\.\.2; write -1"),
    ],
)
def test_an_invalid_partial_permutation_is_rejected(source, message):
    with pytest.raises(ValueError, match=message):
        complete(source)


@given(sizes, st.integers(-20, 20))
def test_a_shift_is_recognized_with_its_length(size, by):
    assert as_shift((np.arange(size) - by) % size) == by % size


@given(sizes.flatmap(lambda n: st.permutations(range(n))))
def test_only_true_shifts_are_recognized(source):
    by = as_shift(source)
    shifted = [[(i - k) % len(source) for i in range(len(source))] for k in range(len(source))]
    assert (by is None) == (list(source) not in shifted)
    assert by is None or list(source) == shifted[by]
