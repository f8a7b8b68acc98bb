"""Topologies of one's own, and what is refused with which cure."""

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from topology_setups import _check_permutations

from jaxdist import topology
from jaxdist.topology import CATALOGUE
from jaxdist.topology.connectivity import components, describe, strong_components

# Topologies of one's own.


def _random_stochastic(seed, n, kind):
    generator = np.random.default_rng(seed)
    matrix = generator.random((n, n)) * (generator.random((n, n)) < 0.5) + np.eye(n)
    matrix += np.roll(np.eye(n), 1, axis=1)
    if kind == "doubly":
        mixed = [np.eye(n)[generator.permutation(n)] for _ in range(4)] + [np.eye(n)]
        mixed.append(np.roll(np.eye(n), 1, axis=1))
        weights = generator.dirichlet(np.ones(len(mixed)))
        return sum(w * p for w, p in zip(weights, mixed, strict=True))
    return matrix / matrix.sum(axis=0 if kind == "column" else 1, keepdims=kind == "row")


@pytest.mark.medium
@given(st.integers(0, 10**6), st.integers(2, 9), st.sampled_from(["doubly", "row", "column"]))
def test_any_stochastic_matrix_is_accepted_as_it_is(seed, n, kind):
    matrix = _random_stochastic(seed, n, kind)
    graph = topology.from_matrix(matrix)
    assert (graph.matrix(0) == matrix).all()
    _check_permutations(graph, 0)
    rows = np.allclose(matrix.sum(axis=1), 1, rtol=0, atol=1e-6)
    columns = np.allclose(matrix.sum(axis=0), 1, rtol=0, atol=1e-6)
    assert graph.stochastic == ("doubly" if rows and columns else "row" if rows else "column")
    assert graph.stochastic in repr(graph) or graph.stochastic == "doubly"


@settings(max_examples=30)
@given(st.integers(0, 10**6), st.integers(2, 6), st.sampled_from(["doubly", "row", "column"]))
def test_schedules_of_matrices_keep_their_order(seed, n, kind):
    rounds = [_random_stochastic(seed + step, n, kind) for step in range(3)]
    moduli = np.sort(np.abs(np.linalg.eigvals(rounds[2] @ rounds[1] @ rounds[0])))
    for given_as in (rounds, tuple(rounds), np.stack(rounds), [r.tolist() for r in rounds]):
        graph = topology.from_matrix(given_as)
        assert graph.period == 3
        assert all((graph.matrix(step) == rounds[step]).all() for step in range(3))
        assert graph.spectral_gap == pytest.approx(1 - moduli[-2] ** (1 / 3), abs=1e-4)


def test_column_stochastic_means_that_the_sum_is_kept():
    matrix = np.array([[0.5, 0, 1 / 3], [0.5, 0.5, 1 / 3], [0, 0.5, 1 / 3]])
    graph = topology.from_matrix(matrix)
    assert graph.stochastic == "column"
    assert topology.from_matrix(matrix.T).stochastic == "row"
    x = np.array([1.0, 5.0, -3.0])
    assert (graph.matrix(0) @ x).sum() == pytest.approx(x.sum())


def test_a_given_matrix_is_copied():
    matrix = np.full((2, 2), 0.5)
    graph = topology.from_matrix(matrix)
    matrix[:] = 0
    assert (graph.matrix(0) == 0.5).all()


def test_matrices_made_in_float32_are_accepted():
    matrix = np.full((3, 3), 1 / 3, np.float32)
    assert topology.from_matrix(matrix).stochastic == "doubly"
    assert topology.from_matrix([[1]]).spectral_gap == 1.0


def test_rounds_may_be_disconnected_if_their_union_is_not():
    pairs = np.kron(np.eye(2), np.full((2, 2), 0.5))
    other = np.roll(np.roll(pairs, 1, axis=0), 1, axis=1)
    assert topology.from_matrix([pairs, other]).spectral_gap == pytest.approx(1.0)


def test_zero_self_weights_are_fine_where_they_converge():
    triangle = (np.ones((3, 3)) - np.eye(3)) / 2
    assert topology.from_matrix(triangle).spectral_gap == pytest.approx(0.5)


def test_directed_graphs_split_what_they_have_over_their_listeners():
    graph = nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)])
    built = topology.from_networkx(graph)
    assert built.stochastic == "column"
    assert built.directed
    assert built.neighbors(0) == ((2,), (0,), (0, 1))
    np.testing.assert_allclose(built.matrix(0)[:, 0], 1 / 3)
    assert topology.from_networkx(nx.DiGraph([(0, 1), (1, 2), (2, 0)])).stochastic == "doubly"


def test_networkx_nodes_that_are_numbers_are_the_workers():
    graph = nx.Graph([(2, 0), (0, 1)])
    assert topology.from_networkx(graph).neighbors(0) == ((1, 2), (0,), (0,))
    named = nx.MultiGraph([("c", "a"), ("a", "b"), ("b", "a"), ("a", "a")])
    assert topology.from_networkx(named).neighbors(0) == ((1,), (0, 2), (1,))


# Refusals.

ROWS = [[0.5, 0.5, 0.2], [0.25, 0.25, 0.5], [0.25, 0.3, 0.5]]
EVEN_RING = (np.roll(np.eye(4), 1, axis=0) + np.roll(np.eye(4), -1, axis=0)) / 2
TWO_PAIRS = np.kron(np.eye(2), np.full((2, 2), 0.5))


@pytest.mark.parametrize(
    ("matrix", "message"),
    [
        (np.ones((2, 3)) / 3, r"shape \(2, 3\).*square matrix \[n, n\].*write for example \[\["),
        (np.ones(3) / 3, r"shape \(3,\).*square"),
        (1.0, r"shape \(\).*square"),
        (np.zeros((0, 0)), r"shape \(0, 0\)"),
        ([], r"square matrix"),
        ([[1, 0], [1]], r"square matrix of numbers"),
        ("ring", r"'ring': expected a square matrix of numbers"),
        ([[1.5, -0.5], [-0.5, 1.5]], r"entry \[0, 1\] of round 0 is -0\.5.*≥ 0.*write np\.maximum"),
        ([[1, 0], [0, np.nan]], r"entry \[1, 1\] of round 0 is nan.*write 0"),
        ([[1, 0], [np.inf, 1]], r"entry \[1, 0\] of round 0 is inf"),
        (ROWS, r"row 0 of round 0 sums to 1\.2 and column 2 to 1\.2.*matrix\.sum\(axis=1"),
        (np.eye(2), r"2 groups that are not connected over its 1 round: \{0\}, \{1\}"),
        ([TWO_PAIRS, TWO_PAIRS], r"over its 2 rounds: \{0, 1\}, \{2, 3\}; join.*ring\(4\)"),
        (np.eye(100), r"100 groups.*\{0\}, \{1\}, \{2\}, \{3\} and 96 more"),
        ([[1, 0], [0.5, 0.5]], r"2 groups.*\{0\}, \{1\}; add edges so that every worker reaches"),
        (EVEN_RING, r"modulus 1\.0000.*less than 1; add self weights, with 0\.5 \* np\.eye\(4\)"),
        (np.roll(np.eye(5), 1, axis=0), r"never converges.*modulus 1\.0000"),
        ([np.eye(2), np.eye(3)], r"round 1 is for 3 workers and round 0 for 2"),
        (
            [[[1, 0], [0.5, 0.5]], [[1, 0.5], [0, 0.5]]],
            r"in round 0 only the rows sum to 1 and in round 1 only the columns.*matrix\.T",
        ),
    ],
)
def test_a_matrix_that_cannot_work_is_rejected_with_a_suggested_fix(matrix, message):
    with pytest.raises(ValueError, match=message) as refusal:
        topology.from_matrix(matrix, name="mine")
    assert str(refusal.value).startswith("mine")
    assert "\n" not in str(refusal.value)


def test_sums_are_held_to_a_millionth():
    def off(by):
        return np.array([[0.5 + by, 0.5], [0.5, 0.5]])

    topology.from_matrix(off(9e-7))
    with pytest.raises(ValueError, match=r"row 0 of round 0 sums to 1\.0000011"):
        topology.from_matrix(off(1.1e-6))


def test_the_suggested_fix_for_an_even_ring_works():
    assert topology.from_matrix(0.5 * np.eye(4) + 0.5 * EVEN_RING).spectral_gap > 0.4


def test_long_components_are_shortened():
    clusters = np.kron(np.eye(2), np.full((50, 50), 0.02))
    with pytest.raises(
        ValueError, match=r"\{0, 1, 2, 3, \.\.\., 49\}, \{50, 51, 52, 53, \.\.\., 99\};"
    ):
        topology.from_matrix(clusters)


BUILDERS_OF_N = {
    **{name: build for name, build in CATALOGUE.items() if name not in ("grid", "torus")},
    "hierarchical": lambda n: topology.hierarchical(n, 2),
    "grid": lambda n: topology.grid(n, 2),
    "torus": lambda n: topology.torus(2, n),
    "random_regular": lambda n: topology.random_regular(n, 2, seed=0),
    "erdos_renyi": lambda n: topology.erdos_renyi(n, 0.5, seed=0),
}


@pytest.mark.parametrize("n", [0, -3, 2.0, True, "8", None, np.float64(4), np.bool_(True)])
@pytest.mark.parametrize("name", sorted(set(BUILDERS_OF_N) - {"matcha"}))
def test_a_number_of_workers_is_a_whole_number_from_one(name, n):
    with pytest.raises(ValueError, match=rf"jd\.topology\.{name} needs .*write for example") as no:
        BUILDERS_OF_N[name](n)
    assert repr(n) in str(no.value)
    assert "\n" not in str(no.value)


def test_numpy_integers_are_whole_numbers():
    assert topology.ring(np.int32(5)) == topology.ring(5)
    assert topology.grid(np.int64(2), 3).name == "grid(2, 3)"


RING = topology.ring(8)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: topology.hypercube(12), r"power of two.*12; write .*hypercube\(8\) or .*\(16\)"),
        (lambda: topology.one_peer_hypercube(6), r"\(4\) or .*one_peer_exponential\(6\), which"),
        (lambda: topology.random_matching(8, 1, seed=0), r"8 workers with rounds=1.*write"),
        (lambda: topology.random_matching(8, 0, seed=0), r"number of rounds.*at least 1"),
        (lambda: topology.random_regular(5, 3, seed=0), r"half an edge; write .*\(5, 2, seed=0\)"),
        (lambda: topology.random_regular(4, 4, seed=0), r"at most 3 neighbors each, not 4"),
        (lambda: topology.random_regular(8, 1, seed=0), r"1 neighbors each cannot connect 8"),
        (lambda: topology.random_regular(8, 3, seed=-1), r"a seed that is at least 0"),
        (lambda: topology.erdos_renyi(8, 1.5, seed=0), r"probability in 0 \.\. 1.*1\.5; write"),
        (lambda: topology.erdos_renyi(64, 0.001, seed=0), r"never connected; write .*0\.096"),
        (lambda: topology.base_k(8, 0), r"number of neighbors k that is at least 1"),
        (lambda: topology.tree(8, branching=0), r"a branching that is at least 1"),
        (lambda: topology.hierarchical(2, 2, links=3), r"given links=3.*write links=2"),
        (
            lambda: topology.hierarchical(4, 2, between=topology.exponential),
            r"hierarchical needs an undirected graph",
        ),
        (lambda: topology.matcha(topology.exponential(8), 0.5), r"matcha needs an undirected"),
        (
            lambda: topology.matcha(topology.base_k(6, 1), 0.5),
            r"graph with one round.*base_k\(6, 1\)",
        ),
        (lambda: topology.matcha(8, 0.5), r"matcha needs an undirected graph.*given 8"),
        (lambda: topology.matcha(RING, 0.0), r"budget above 0 and at most 1.*0\.0; write"),
        (lambda: topology.matcha(RING, 1.2), r"budget above 0 and at most 1.*1\.2; write"),
        (lambda: topology.matcha(RING, 0.01, rounds=2), r"in any of 1000 draws; write rounds=16"),
        (lambda: topology.from_networkx(nx.Graph()), r"no nodes.*add_nodes_from"),
        (lambda: topology.from_networkx([(0, 1)]), r"needs a networkx graph.*write"),
        (
            lambda: topology.from_networkx(nx.disjoint_union(nx.path_graph(2), nx.path_graph(2))),
            r"2 groups.*\{0, 1\}, \{2, 3\}",
        ),
        (
            lambda: topology.from_networkx(nx.DiGraph([(0, 1), (1, 2), (2, 1)])),
            r"2 groups.*\{0\}, \{1, 2\}; add edges",
        ),
        (lambda: topology.Topology("nothing", ()), r"nothing has no rounds"),
    ],
)
def test_an_argument_that_cannot_work_is_rejected_with_a_suggested_fix(make, message):
    with pytest.raises(ValueError, match=message) as refusal:
        make()
    assert "\n" not in str(refusal.value)


# Components.


@pytest.mark.medium
@given(st.integers(1, 12), st.lists(st.tuples(st.integers(0, 11), st.integers(0, 11)), max_size=25))
def test_components_are_those_of_networkx(n, edges):
    edges = [(a % n, b % n) for a, b in edges]
    a, b = np.array(edges, int).reshape(-1, 2).T
    graph = nx.DiGraph()
    graph.add_nodes_from(range(n))
    graph.add_edges_from(edges)
    for labels, parts in (
        (components(a, b, size=n), nx.weakly_connected_components(graph)),
        (strong_components(a, b, size=n), nx.strongly_connected_components(graph)),
    ):
        wanted = {node: min(part) for part in parts for node in part}
        assert labels.tolist() == [wanted[node] for node in range(n)]


def test_components_read_as_sets():
    assert describe(np.zeros(3, int)) == "{0, 1, 2}"
