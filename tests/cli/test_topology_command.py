"""`jaxdist topology`: what it prints and draws, also for thousands of workers."""

import pytest

from jaxdist.cli import main

pytestmark = pytest.mark.medium


@pytest.fixture
def shell(capsys):
    return lambda *words: (main.main([*map(str, words)]), *capsys.readouterr())


@pytest.mark.parametrize("name", ["one_peer_exponential", "star", "random_matching"])
def test_topology_shows_a_matrix_and_draws_it(tmp_path, shell, name):
    file = tmp_path / "picture.png"
    code, out, _ = shell("topology", name, "--size", 8, "--output", file)
    assert code == 0
    for word in ("matrix of round 0", "degree", "spectral gap", "rounds to consensus"):
        assert word in out
    if name == "one_peer_exponential":
        assert "3 (from anywhere" in out
    assert ("4 more rounds are not printed" in out) == (name == "random_matching")
    assert file.read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize("size", [1, 2, 3])
def test_the_smallest_topologies_are_shown_and_drawn(tmp_path, shell, size):
    for name in ("ring", "star", "one_peer_exponential"):
        code, out, _ = shell("topology", name, "--size", size, "--workdir", tmp_path / "pictures")
        assert code == 0
        assert "rounds to consensus" in out
        assert (tmp_path / "pictures" / f"{name}_{size}.png").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "size", "rounds"),
    [
        ("ring", 4096, "more than 10,000"),
        ("complete", 1000, "1 (from"),
        ("star", 300, "2068 (from"),
    ],
)
def test_topologies_of_many_workers_are_shown_in_seconds(tmp_path, shell, name, size, rounds):
    code, out, _ = shell("topology", name, "--size", size, "--workdir", tmp_path)
    assert code == 0
    assert rounds in out
