"""Draws a topology as SVG: workers on a circle, lines for links, arrows for one-way links."""

import math
from collections.abc import Sequence
from html import escape

from jaxdist.topology.rounds import Round

SIDE, RADIUS, DOT = 180, 68, 9
# Larger drawings are unreadable.
MOST_ROUNDS, MOST_LABELS = 4, 32
INK, LINE = "#333333", "#4a78b5"

Point = tuple[float, float]


def svg(title: str, rounds: Sequence[Round]) -> str:
    """The first rounds side by side, as an SVG document for a notebook.

    Args:
      title: text above the drawing.
      rounds: the rounds of one period.

    Returns:
      The SVG document as text.

    Example:
      >>> import jaxdist as jd
      >>> drawing = svg("a ring", jd.topology.ring(4).rounds)
      >>> drawing.count("<circle"), drawing.count("<line")
      (4, 4)
    """
    shown = rounds[:MOST_ROUNDS]
    hidden = len(rounds) - len(shown)
    width = max(SIDE * len(shown), 7 * len(title) + 12)  # 12-point letters are at most 7 units wide
    height = SIDE + (40 if len(rounds) > 1 else 24)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
        f'viewBox="0 -24 {width} {height}" font-family="sans-serif" font-size="10" fill="{INK}">',
        # Without a background, the text would be unreadable in a dark theme.
        f'<rect y="-24" width="{width}" height="{height}" fill="#ffffff"/>',
        '<defs><marker id="arrow" viewBox="0 0 6 6" refX="6" refY="3" markerWidth="6" markerHeight="6" '
        f'orient="auto"><path d="M0 0 L6 3 L0 6 z" fill="{LINE}"/></marker></defs>',
        f'<text x="6" y="-10" font-size="12">{escape(title)}</text>',
    ]
    for step, graph in enumerate(shown):
        parts.append(f'<g transform="translate({step * SIDE} 0)">{_round(graph)}')
        if len(rounds) > 1:
            more = f", {hidden} more" if hidden and step == len(shown) - 1 else ""
            parts.append(f'<text x="6" y="{SIDE + 8}">round {step}{more}</text>')
        parts.append("</g>")
    return "".join([*parts, "</svg>"])


def _round(graph: Round) -> str:
    places = [_position(i, graph.size) for i in range(graph.size)]
    weights = {
        (int(i), int(j)): float(w)
        for i, j, w in zip(graph.receivers, graph.senders, graph.weights, strict=True)
    }
    heaviest = max(weights.values(), default=1.0)
    lines = []
    for (i, j), weight in weights.items():
        both = (j, i) in weights
        if both and j < i:  # one line for both directions
            continue
        arrow = "" if both else ' marker-end="url(#arrow)"'
        lines.append(_line(places[j], places[i], weight / heaviest, _dot(graph.size), arrow))
    return "".join(lines + [_worker(i, place, graph.size) for i, place in enumerate(places)])


def _position(worker: int, size: int) -> Point:
    """The position of a worker: clockwise on a circle, worker 0 at the top; a single worker is centered."""
    turn = 2 * math.pi * worker / size
    radius = RADIUS if size > 1 else 0
    return SIDE / 2 + radius * math.sin(turn), SIDE / 2 - radius * math.cos(turn)


def _dot(size: int) -> float:
    return DOT if size <= MOST_LABELS else max(1.5, DOT * MOST_LABELS / size / 2)


def _line(start: Point, end: Point, strength: float, dot: float, arrow: str) -> str:
    """A line between the borders of two workers; smaller weights give lighter lines."""
    length = math.dist(start, end)
    along = ((end[0] - start[0]) / length, (end[1] - start[1]) / length)
    x1, y1 = (a + dot * d for a, d in zip(start, along, strict=True))
    x2, y2 = (b - dot * d for b, d in zip(end, along, strict=True))
    return (
        f'<line x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}" stroke="{LINE}" '
        f'stroke-width="1.3" stroke-opacity="{max(strength, 0.2):.2f}"{arrow}/>'
    )


def _worker(worker: int, place: Point, size: int) -> str:
    x, y = place
    dot = _dot(size)
    circle = f'<circle cx="{x:.1f}" cy="{y:.1f}" r="{dot:.1f}" fill="#ffffff" stroke="{INK}"/>'
    if size > MOST_LABELS:
        return circle
    return f'{circle}<text x="{x:.1f}" y="{y + 3.5:.1f}" text-anchor="middle">{worker}</text>'
