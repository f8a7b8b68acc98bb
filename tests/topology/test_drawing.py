"""What a notebook shows of a topology: a picture with every worker and every link in it."""

import xml.etree.ElementTree as ET

import numpy as np
import pytest
from cases import sample

import jaxdist as jd
from jaxdist.topology import CATALOGUE
from jaxdist.topology.drawing import MOST_ROUNDS

SVG = "{http://www.w3.org/2000/svg}"


def drawn(topology):
    """The rounds of a picture: how many workers, links and one-way links each shows."""
    picture = ET.fromstring(topology._repr_svg_())
    rounds = []
    for group in picture.iter(f"{SVG}g"):
        lines = list(group.iter(f"{SVG}line"))
        rounds.append(
            (
                len(list(group.iter(f"{SVG}circle"))),
                len(lines),
                sum("marker-end" in line.attrib for line in lines),
            )
        )
    return picture, rounds


@pytest.mark.parametrize("size", sample([4, 16, 64], [16]))
@pytest.mark.parametrize("name", CATALOGUE)
def test_every_worker_and_every_link_is_drawn_once(name, size):
    topology = CATALOGUE[name](size)
    _, rounds = drawn(topology)
    assert len(rounds) == min(topology.period, MOST_ROUNDS)
    for step, (workers, links, arrows) in enumerate(rounds):
        linked = topology.matrix(step) > 0
        np.fill_diagonal(linked, False)
        assert workers == size
        assert links == np.triu(linked | linked.T).sum()
        assert arrows == (linked & ~linked.T).sum()


def test_a_drawing_has_a_caption_that_names_what_is_left_out():
    many = jd.topology.random_matching(8, 16, seed=0)
    picture, _ = drawn(many)
    texts = [text.text for text in picture.iter(f"{SVG}text")]
    assert texts[0] == repr(many)
    assert texts[-1] == "round 3, 12 more"


def test_a_name_is_text_and_no_markup():
    named = jd.topology.from_matrix(np.full((2, 2), 0.5), name="<b>&two")
    picture, _ = drawn(named)
    assert next(picture.iter(f"{SVG}text")).text.startswith("<b>&two: 2 workers")


def test_one_worker_is_drawn_alone():
    assert drawn(jd.topology.ring(1))[1] == [(1, 0, 0)]


def test_the_text_is_on_white_in_a_dark_theme():
    picture, _ = drawn(jd.topology.one_peer_exponential(8))
    behind = next(iter(picture))
    assert behind.tag == f"{SVG}rect"
    assert behind.get("fill") == "#ffffff"
    place = " ".join(behind.get(name, "0") for name in ("x", "y", "width", "height"))
    assert place == picture.get("viewBox")
