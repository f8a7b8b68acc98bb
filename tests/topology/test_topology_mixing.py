"""How fast topologies mix: spectral gaps in closed form, exact schedules, MATCHA."""

import math

import networkx as nx
import numpy as np
import pytest
from cases import one_in
from hypothesis import given
from hypothesis import strategies as st
from topology_setups import _product, _steps

from jaxdist import topology
from jaxdist.topology.matcha import activation_probabilities, matchings

pytestmark = pytest.mark.essential

# Spectral gaps in closed form.


@pytest.mark.parametrize("n", one_in(4, range(3, 40)))
def test_the_spectral_gap_of_ring_and_path_matches_its_closed_form(n):
    assert topology.ring(n).spectral_gap == pytest.approx(2 / 3 * (1 - math.cos(2 * math.pi / n)))
    assert topology.path(n).spectral_gap == pytest.approx(2 / 3 * (1 - math.cos(math.pi / n)))


@pytest.mark.parametrize("n", range(1, 20))
def test_the_spectral_gap_of_complete_and_star_matches_its_closed_form(n):
    assert topology.complete(n).spectral_gap == 1.0
    assert topology.star(n).spectral_gap == pytest.approx(1 / n if n > 2 else 1)


@pytest.mark.parametrize("bits", range(1, 8))
def test_the_spectral_gap_of_the_hypercube_matches_its_closed_form(bits):
    assert topology.hypercube(2**bits).spectral_gap == pytest.approx(2 / (bits + 1))


@pytest.mark.parametrize(("rows", "columns"), [(3, 3), (3, 4), (4, 4), (3, 7), (8, 5)])
def test_the_spectral_gap_of_the_torus_matches_its_closed_form(rows, columns):
    longer = max(rows, columns)
    gap = topology.torus(rows, columns).spectral_gap
    assert gap == pytest.approx(2 / 5 * (1 - math.cos(2 * math.pi / longer)))


@pytest.mark.parametrize("n", one_in(5, [*range(2, 40), 4096, 4097]))
def test_the_spectral_gap_of_the_exponential_graph_matches_its_closed_form(n):
    bound = 2 / ((n - 1).bit_length() + 1)
    gap = topology.exponential(n).spectral_gap
    assert gap == pytest.approx(bound) if n % 2 == 0 else gap > bound + 1e-9


@pytest.mark.parametrize("n", one_in(5, range(2, 40)))
def test_the_spectral_gap_of_one_peer_exponential_matches_its_closed_form(n):
    graph = topology.one_peer_exponential(n)
    second = max(
        math.prod(abs(math.cos(math.pi * k * 2**t / n)) for t in _steps(graph)) for k in range(1, n)
    )
    second = second if second > n * 1e-13 else 0
    assert graph.spectral_gap == pytest.approx(1 - second ** (1 / graph.period))


def test_circulant_and_general_gaps_agree():
    for graph in (topology.ring(9), topology.exponential(11), topology.one_peer_exponential(6)):
        relabeled = np.random.default_rng(0).permutation(graph.size)
        rounds = [graph.matrix(s)[relabeled][:, relabeled] for s in _steps(graph)]
        assert topology.from_matrix(rounds).spectral_gap == pytest.approx(graph.spectral_gap)


# Exactness.


@pytest.mark.parametrize("n", one_in(5, [*range(1, 130), 243, 256, 1000, 1024, 4096]))
def test_one_peer_exponential_is_exact_if_and_only_if_n_is_a_power_of_two(n):
    graph = topology.one_peer_exponential(n)
    assert graph.period == max(1, (n - 1).bit_length())
    assert (graph.spectral_gap == 1.0) == (n & (n - 1) == 0)
    if n < 130:
        assert np.allclose(_product(graph), 1 / n, rtol=0, atol=1e-12) == (n & (n - 1) == 0)


@pytest.mark.parametrize("bits", range(8))
def test_one_peer_hypercube_is_exact_in_log_n_rounds(bits):
    graph = topology.one_peer_hypercube(2**bits)
    assert graph.period == max(1, bits)
    assert graph.spectral_gap == 1.0
    np.testing.assert_allclose(_product(graph), 1 / graph.size, rtol=0, atol=1e-15)


@pytest.mark.medium
@pytest.mark.parametrize("k", [1, 2, 3, 4])
def test_base_k_is_exact_for_every_number_of_workers(k):
    for n in range(1, 100):
        graph = topology.base_k(n, k)
        np.testing.assert_allclose(_product(graph), 1 / n, rtol=0, atol=1e-12, err_msg=graph.name)
        assert n % 10 or graph.spectral_gap == 1.0, graph
        assert graph.degree <= k, graph
        assert graph.symmetric, graph
        # (k + 1) ^ (period - 2) <= n², in integers, is period <= 2 log n + 2 without a float log.
        assert (k + 1) ** max(0, graph.period - 2) <= n**2, graph


@pytest.mark.parametrize(
    ("n", "k", "period"),
    [(5, 1, 5), (6, 1, 4), (8, 1, 3), (9, 2, 2), (27, 2, 3), (25, 4, 2), (4, 3, 1), (3, 7, 1)],
)
def test_base_k_needs_as_few_rounds_as_the_paper_says(n, k, period):
    assert topology.base_k(n, k).period == period


# MATCHA.


@given(st.integers(2, 14), st.floats(0.1, 1), st.integers(0, 10**6))
def test_matchings_are_disjoint_complete_and_at_most_one_more_than_the_degree(n, p, seed):
    graph = nx.gnp_random_graph(n, p, seed=seed)
    graph.add_edges_from((i, (i * 7 + 1) % n) for i in range(n))
    graph.add_edges_from((i, i + 1) for i in range(n - 1))
    graph.remove_edges_from(list(nx.selfloop_edges(graph)))
    built = topology.from_networkx(graph)
    rounds = matchings(built)
    assert len(rounds) <= built.degree + 1
    for pairs in rounds:
        assert len(np.unique(pairs)) == pairs.size
    links = sorted(tuple(sorted(pair)) for pairs in rounds for pair in pairs.tolist())
    assert links == sorted(tuple(sorted(edge)) for edge in graph.edges)


def test_dense_graphs_need_the_recoloring_and_get_it():
    for n in (6, 7, 12, 13):
        rounds = matchings(topology.complete(n))
        assert sum(len(pairs) for pairs in rounds) == n * (n - 1) // 2
        assert all(len(np.unique(pairs)) == pairs.size for pairs in rounds)
        assert len(rounds) <= n


def test_the_bridge_between_two_groups_is_active_the_most():
    every = matchings(topology.from_networkx(nx.barbell_graph(8, 0)))
    likely = activation_probabilities(every, 0.3, size=16)
    bridge = [pairs.tolist() for pairs in every].index([[7, 8]])
    assert likely.argmax() == bridge
    assert likely.sum() == pytest.approx(0.3 * len(every))
    assert likely.min() >= 0
    assert likely.max() <= 1


@pytest.mark.parametrize("budget", [0.2, 0.5, 0.9])
def test_no_activation_mixes_worse_than_an_equal_one(budget):
    def connectivity(every, p, size):
        laplacian = np.zeros((size, size))
        for pairs, weight in zip(every, p, strict=True):
            for i, j in pairs:
                laplacian[[i, j], [i, j]] += weight
                laplacian[[i, j], [j, i]] -= weight
        return np.linalg.eigvalsh(laplacian)[1]

    for graph in (nx.barbell_graph(4, 1), nx.lollipop_graph(5, 4), nx.petersen_graph()):
        size = graph.number_of_nodes()
        every = matchings(topology.from_networkx(graph))
        likely = activation_probabilities(every, budget, size=size)
        equal = np.full(len(every), budget)
        assert connectivity(every, likely, size) >= connectivity(every, equal, size) - 1e-12


def test_matcha_uses_the_graphs_links_only_and_spends_its_budget():
    graph = topology.random_regular(16, 4, seed=0)
    schedule = topology.matcha(graph, 0.4, seed=1, rounds=200)
    assert schedule.period == 200
    allowed = graph.matrix(0) > 0
    used = [schedule.matrix(s) > 0 for s in _steps(schedule)]
    assert not any((links & ~allowed).any() for links in used)
    # Every matching here has the same probability, so links are used as often as matchings are.
    spent = np.mean([links.sum() - 16 for links in used]) / (allowed.sum() - 16)
    assert spent == pytest.approx(0.4, abs=0.05)


def test_the_whole_budget_is_the_graph_itself():
    graph = topology.grid(3, 3)
    schedule = topology.matcha(graph, 1.0, seed=0)
    assert schedule.period == 1
    assert (schedule.matrix(0) == graph.matrix(0)).all()
