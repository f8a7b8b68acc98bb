"""Invariants of topologies: weights, decompositions into permutations, the graph each builder makes."""

import ast
import math
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
from cases import sample
from hypothesis import given
from hypothesis import strategies as st
from topology_setups import SIZES, _cases, _check_permutations, _product, _steps

from jaxdist import topology
from jaxdist.topology import CATALOGUE

pytestmark = pytest.mark.essential

# Everything in the catalogue.


@pytest.mark.parametrize(("name", "n"), _cases(SIZES))
def test_rows_and_columns_sum_to_one_and_nothing_is_negative(name, n):
    graph = CATALOGUE[name](n)
    assert graph.size == n
    assert graph.stochastic == "doubly"
    for step in _steps(graph):
        matrix = graph.matrix(step)
        assert matrix.shape == (n, n)
        assert matrix.dtype == np.float64
        assert matrix.min() >= 0
        np.testing.assert_allclose(matrix.sum(axis=1), 1, rtol=0, atol=1e-14)
        np.testing.assert_allclose(matrix.sum(axis=0), 1, rtol=0, atol=1e-14)


@pytest.mark.parametrize(("name", "n"), _cases(SIZES))
def test_permutations_reproduce_the_matrix_exactly(name, n):
    graph = CATALOGUE[name](n)
    for step in _steps(graph):
        _check_permutations(graph, step)


@pytest.mark.parametrize(("name", "n"), _cases(SIZES))
def test_directed_means_that_a_link_has_no_reverse(name, n):
    graph = CATALOGUE[name](n)
    linked = [graph.matrix(step) != 0 for step in _steps(graph)]
    assert graph.directed == any((links != links.T).any() for links in linked)
    assert graph.symmetric == all(
        np.allclose(graph.matrix(s), graph.matrix(s).T, rtol=0, atol=1e-12) for s in _steps(graph)
    )
    assert graph.directed <= ("exponential" in name)


@pytest.mark.parametrize(("name", "n"), _cases(SIZES))
def test_degree_is_the_largest_in_degree(name, n):
    graph = CATALOGUE[name](n)
    listening = [
        [
            np.flatnonzero(row * (np.arange(n) != i)).tolist()
            for i, row in enumerate(graph.matrix(s))
        ]
        for s in _steps(graph)
    ]
    assert graph.degree == max(len(others) for rows in listening for others in rows)
    assert [[[*others] for others in graph.neighbors(s)] for s in _steps(graph)] == listening


@pytest.mark.parametrize(("name", "n"), _cases([1, 2, 3, 4, 7, 8, 12]))
def test_spectral_gap_is_that_of_the_product_over_a_period(name, n):
    graph = CATALOGUE[name](n)
    moduli = np.sort(np.abs(np.linalg.eigvals(_product(graph) - 1 / n)))
    second = moduli[-1] if moduli[-1] > n * 1e-13 else 0.0
    assert graph.spectral_gap == pytest.approx(1 - second ** (1 / graph.period), abs=1e-9)
    assert 0 < graph.spectral_gap <= 1


@pytest.mark.parametrize("name", CATALOGUE)
def test_repeated_mixing_brings_every_worker_to_the_mean(name):
    graph = CATALOGUE[name](8)
    x = np.arange(8.0) ** 2
    for step in range(600):
        x = graph.matrix(step) @ x
    np.testing.assert_allclose(x, 17.5, rtol=0, atol=1e-6)


@pytest.mark.parametrize("name", CATALOGUE)
def test_a_schedule_repeats_after_its_period(name):
    graph = CATALOGUE[name](8)
    for step in _steps(graph):
        assert (graph.matrix(step) == graph.matrix(step + 3 * graph.period)).all()
        assert (graph.matrix(step) == graph.matrix(np.int64(step - graph.period))).all()


@pytest.mark.parametrize("name", CATALOGUE)
def test_the_same_call_gives_an_equal_value(name):
    graph, other = CATALOGUE[name](8), CATALOGUE[name](8)
    assert graph == other
    assert hash(graph) == hash(other)
    lazier = [0.5 * np.eye(8) + 0.5 * graph.matrix(step) for step in _steps(graph)]
    assert graph != topology.from_matrix(lazier, name=graph.name)


@pytest.mark.parametrize("name", CATALOGUE)
def test_arrays_of_a_topology_are_read_only(name):
    graph = CATALOGUE[name](4)
    sources, weights = graph.permutations(0)
    for array in (
        graph.matrix(0),
        sources,
        weights,
        graph.rounds[0].weights,
        graph.rounds[0].senders,
    ):
        with pytest.raises(ValueError, match="read-only"):
            array[...] = 0
    with pytest.raises(AttributeError):
        graph.name = "another"


@pytest.mark.parametrize("name", CATALOGUE)
def test_a_topology_prints_its_name_size_degree_and_period(name):
    graph = CATALOGUE[name](8)
    text = f"{graph.name}: 8 workers, degree {graph.degree}, period {graph.period}"
    assert repr(graph) == text + (", directed" if graph.directed else "")


LARGE = sorted(set(CATALOGUE) - {"complete", "matcha", "star"})


@pytest.mark.parametrize("name", sample(LARGE, ["one_peer_exponential", "random_regular", "torus"]))
def test_four_thousand_workers_are_made_and_decomposed(name):
    n = 4096
    graph = CATALOGUE[name](n)
    if name == "hierarchical":
        graph = topology.hierarchical(512, 8)
    assert graph.size == n
    for step in {0, graph.period - 1}:
        sources, weights = graph.permutations(step)
        assert (np.sort(sources, axis=1) == np.arange(n)).all()
        np.testing.assert_allclose(weights.sum(axis=0), 1, rtol=0, atol=1e-12)


def test_the_catalogue_has_every_builder():
    builders = {name for name in vars(topology) if callable(getattr(topology, name))}
    builders -= {"Topology", "Round", "Permutations", "Callable", "sides", "__annotate__"}
    assert set(CATALOGUE) == builders - {"from_matrix", "from_networkx"}


def test_nothing_imports_jax():
    package = Path(topology.__file__).parent
    for file in package.glob("*.py"):
        for node in ast.walk(ast.parse(file.read_text())):
            names = [a.name for a in node.names] if isinstance(node, ast.Import) else []
            names += [node.module or ""] if isinstance(node, ast.ImportFrom) else []
            assert not [name for name in names if name.split(".")[0] == "jax"], file


# Shapes and weights of the builders.


@pytest.mark.parametrize(
    ("name", "n", "hops"),
    [
        ("ring", 8, [1, 7]),
        ("ring", 3, [1, 2]),
        ("ring", 2, [1]),
        ("path", 6, [1, 5]),
        ("grid", 12, [1, 4, 8, 11]),
        ("complete", 5, [1, 2, 3, 4]),
        ("exponential", 12, [1, 2, 4, 8]),
        ("one_peer_exponential", 6, [1]),
    ],
)
def test_rounds_of_few_shifts_decompose_into_these_shifts(name, n, hops):
    sources, _ = CATALOGUE[name](n).permutations(0)
    assert sources.tolist() == [[(i - hop) % n for i in range(n)] for hop in [0, *hops]]


def test_a_hypercube_decomposes_into_its_dimensions():
    sources, _ = topology.hypercube(16).permutations(0)
    flips = {tuple(i ^ flip for i in range(16)) for flip in (0, 1, 2, 4, 8)}
    assert {tuple(row) for row in sources.tolist()} == flips


@pytest.mark.parametrize(
    ("built", "graph"),
    [
        (topology.ring(7), nx.cycle_graph(7)),
        (topology.path(5), nx.path_graph(5)),
        (topology.chain(5), nx.path_graph(5)),
        (topology.star(6), nx.star_graph(5)),
        (topology.complete(5), nx.complete_graph(5)),
        (topology.tree(7), nx.balanced_tree(2, 2)),
        (topology.tree(13, branching=3), nx.balanced_tree(3, 2)),
    ],
    ids=lambda value: getattr(value, "name", None),
)
def test_a_builder_makes_the_graph_of_its_name(built, graph):
    assert built.neighbors(0) == tuple(tuple(sorted(graph[node])) for node in range(built.size))


@pytest.mark.parametrize(("rows", "columns"), [(1, 5), (2, 2), (2, 3), (3, 2), (3, 4), (5, 1)])
def test_grids_and_tori_link_adjacent_cells(rows, columns):
    for builder, periodic in ((topology.grid, False), (topology.torus, True)):
        graph = nx.grid_2d_graph(rows, columns, periodic=periodic)
        graph.remove_edges_from(list(nx.selfloop_edges(graph)))
        number = {(r, c): r * columns + c for r in range(rows) for c in range(columns)}
        wanted = [sorted(number[other] for other in graph[cell]) for cell in number]
        assert [list(others) for others in builder(rows, columns).neighbors(0)] == wanted


@given(st.integers(2, 12), st.integers(0, 10**6))
def test_metropolis_weights_depend_on_the_larger_degree(n, seed):
    graph = nx.gnp_random_graph(n, 0.6, seed=seed)
    graph.add_edges_from((i, i + 1) for i in range(n - 1))
    matrix = topology.from_networkx(graph).matrix(0)
    for i, j in graph.edges:
        wanted = 1 / (1 + max(graph.degree[i], graph.degree[j]))
        assert matrix[i, j] == matrix[j, i] == wanted
    assert np.count_nonzero(matrix) == 2 * graph.number_of_edges() + n
    assert (matrix.diagonal() >= 1 / (n + 1)).all()


@pytest.mark.parametrize(("graph", "weight"), [
    (topology.ring(9), 1 / 3),
    (topology.ring(2), 1 / 2),
    (topology.torus(3, 4), 1 / 5),
    (topology.hypercube(8), 1 / 4),
    (topology.complete(10), 1 / 10),
    (topology.exponential(8), 1 / 4),
    (topology.exponential(9), 1 / 5),
    (topology.exponential(2), 1 / 2),
    (topology.one_peer_exponential(7), 1 / 2),
    (topology.one_peer_hypercube(8), 1 / 2),
    (topology.random_regular(12, 3, seed=0), 1 / 4),
], ids=lambda value: getattr(value, "name", None))  # fmt: skip
def test_regular_graphs_have_equal_weights_to_the_last_bit(graph, weight):
    for step in _steps(graph):
        assert set(graph.matrix(step).ravel().tolist()) <= {0.0, weight}


def test_the_exponential_graphs_hop_by_powers_of_two_below_n():
    for n in range(2, 70):
        hops = [2**k for k in range(n) if 2**k < n]
        behind = [(0 - hop) % n for hop in hops]
        assert topology.exponential(n).neighbors(0)[0] == tuple(sorted(behind))
        one_peer = topology.one_peer_exponential(n)
        assert [one_peer.neighbors(step)[0][0] for step in _steps(one_peer)] == behind


def test_groups_are_dense_inside_and_linked_by_their_first_members():
    graph = topology.hierarchical(4, 3)
    matrix = graph.matrix(0) > 0
    for group in range(4):
        members = slice(3 * group, 3 * group + 3)
        assert matrix[members, members].all()
        outside = np.delete(matrix[members], range(members.start, members.stop), axis=1)
        assert outside.sum(axis=1).tolist() == [2, 0, 0]
    assert graph.neighbors(0)[0] == (1, 2, 3, 9)
    linked = topology.hierarchical(4, 3, links=2, between=topology.complete)
    assert linked.neighbors(0)[1] == (0, 2, 4, 7, 10)
    assert linked.name == "hierarchical(4, 3, links=2, between=complete)"


@given(st.integers(1, 30), st.integers(0, 29), st.integers(0, 1000))
def test_random_regular_gives_every_worker_the_same_number_of_neighbors(n, degree, seed):
    degree = degree % n
    if n * degree % 2 or degree < min(2, n - 1):
        return
    graph = topology.random_regular(n, degree, seed=seed)
    assert {len(others) for others in graph.neighbors(0)} == {degree}


def test_random_graphs_depend_on_their_seed_only():
    for make in (
        lambda seed: topology.random_regular(16, 3, seed=seed),
        lambda seed: topology.erdos_renyi(16, 0.4, seed=seed),
        lambda seed: topology.random_matching(16, 4, seed=seed),
        lambda seed: topology.matcha(topology.ring(16), 0.5, seed),
    ):
        np.testing.assert_equal(make(1).matrix(0), make(1).matrix(0))
        assert (make(1).matrix(0) != make(2).matrix(0)).any()


def test_erdos_renyi_links_the_fraction_of_pairs_it_was_asked_for():
    n, probability = 400, 0.1
    linked = len(topology.erdos_renyi(n, probability, seed=0).rounds[0].senders) / 2
    mean = probability * n * (n - 1) / 2
    assert abs(linked - mean) < 4 * math.sqrt(mean)
    assert topology.erdos_renyi(6, 1, seed=0).degree == 5


@pytest.mark.parametrize("n", [2, 3, 8, 9])
def test_random_matching_idles_one_worker_at_most(n):
    graph = topology.random_matching(n, 5, seed=3)
    for step in _steps(graph):
        busy = sum(len(others) for others in graph.neighbors(step))
        assert busy == n - n % 2


def test_two_random_rounds_are_redrawn_until_they_connect():
    for seed in range(20):
        graph = topology.random_matching(12, 2, seed=seed)
        assert np.linalg.matrix_rank(np.eye(12) - _product(graph), tol=1e-9) == 11
