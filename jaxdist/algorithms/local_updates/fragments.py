"""Fragments of the parameters: the leaves of each, and the steps at which it is sent and applied."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdist import reduction, worker
from jaxdist.algorithms.base import Params, PyTree, apply
from jaxdist.algorithms.elementwise import UNFIT
from jaxdist.algorithms.local_updates.outer_step import displacement
from jaxdist.algorithms.occasional import when
from jaxdist.errors import Refused
from jaxdist.worker.shapes import shapes_of


class Turns(NamedTuple):
    """The schedule by which fragments are sent and applied: each once in a period, at equal intervals.

    Steps are counted from 1, as in `jd.streaming_diloco`; fragments from 0.

    Attributes:
      period: steps from one turn of a fragment to its next; a multiple of `fragments`.
      fragments: the number of fragments.
      delay: steps from sending to applying.
    """

    period: int
    fragments: int
    delay: int

    @property
    def spacing(self) -> int:
        """Steps from the turn of one fragment to that of the next."""
        return self.period // self.fragments

    @property
    def early(self) -> int:
        """A message that is sent after `taken` steps is applied at step `taken + early`."""
        return max(self.delay, 1)

    def applied(self, step: jax.Array) -> jax.Array:
        """1 + the fragment that is applied at this step; 0 if none is."""
        p = (step // self.spacing - 1) % self.fragments
        return jnp.where((step > self.delay) & (step % self.spacing == 0), p + 1, 0)

    def sent(self, taken: jax.Array) -> jax.Array:
        """1 + the fragment that is sent in the step after `taken` steps; 0 if none is."""
        return self.applied(taken + self.early)

    def sent_after(self, taken: int) -> int | None:
        """As `sent`, for a Python integer: the fragment that is sent, or None.

        >>> turns = Turns(period=4, fragments=2, delay=1)
        >>> [turns.sent_after(taken) for taken in range(5)]
        [None, 0, None, 1, None]
        """
        at = taken + self.early
        if at % self.spacing or at <= self.delay:
            return None
        return (at // self.spacing - 1) % self.fragments

    def means_before(self, p: int, at: Any) -> Any:
        """How often fragment p was sent before the message that is applied at step `at`."""
        missed = int((p + 1) * self.spacing <= self.delay)
        return (at // self.spacing - 1) // self.fragments - missed


def in_turn(which: Any, count: int, step: Callable[[int, Any], Any], rooms: Any) -> Any:
    """`step(p, rooms)` for fragment p = which - 1; `rooms` unchanged if `which` is 0."""
    if isinstance(which, int):
        return step(which - 1, rooms) if which else rooms
    for p in range(count):
        rooms = when(which == p + 1, partial(step, p), rooms)
    return rooms


def groups(params: Params, fragments: int | PyTree) -> list[list[int]]:
    """The indices of the leaves, in the order of `jax.tree.leaves`, that belong to each fragment.

    >>> groups({"a": 1.0, "b": 2.0, "c": 3.0}, 2)
    [[0, 2], [1]]
    """
    leaves, structure = jax.tree.flatten(params)
    if isinstance(fragments, int):
        if fragments > len(leaves):
            raise Refused(
                f"fragments={fragments} of parameters with {len(leaves)} leaves: a fragment would be "
                f"empty; write fragments={len(leaves)} or fewer"
            )
        return [list(range(p, len(leaves), fragments)) for p in range(fragments)]
    labels, labelled = jax.tree.flatten(fragments)
    if labelled != structure:
        raise Refused(
            f"fragments has the structure {labelled}, the parameters have {structure}; write one label "
            "for each leaf: jax.tree.map(lambda x: label, params)"
        )
    return [
        [i for i, given in enumerate(labels) if given == label] for label in sorted(set(labels))
    ]


def take(values: list[Any], which: list[int]) -> list[Any]:
    """The values at some indices of a list."""
    return [values[i] for i in which]


def put(values: list[Any], which: list[int], new: list[Any]) -> list[Any]:
    """The list with the values at some indices replaced."""
    changed = dict(zip(which, new, strict=True))
    return [changed.get(i, value) for i, value in enumerate(values)]


def displacements(z: list[jax.Array], x: list[jax.Array], which: list[int]) -> list[jax.Array]:
    """z - x of some leaves, in at least float32."""
    return [displacement(z[i], x[i]) for i in which]


def send(
    p: int,
    rooms: Any,
    x: list[jax.Array],
    *,
    z: list[jax.Array],
    members: list[list[int]],
    mean: Callable[[int, list[jax.Array], reduction.Residual], Any],
) -> Any:
    """Updates the mean displacement of fragment p, and the state of its compressor."""
    d, known, left_out = rooms
    mine = displacements(z, x, members[p])
    shared, residual = mean(p, mine, reduction.Residual(known[p], left_out[p]))
    shared = [d.astype(z[i].dtype) for d, i in zip(shared, members[p], strict=True)]
    known, left_out = put(known, [p], [residual.shared]), put(left_out, [p], [residual.local])
    return put(d, members[p], shared), known, left_out


def outer_step(
    p: int,
    rooms: Any,
    d: list[jax.Array],
    *,
    outer: optax.GradientTransformation,
    structure: Any,
    members: list[list[int]],
    blend: float,
) -> Any:
    """The outer parameters, outer states and this worker's parameters after the outer step of fragment p."""
    z, outer_states, x = rooms
    params, displacement = (_masked(structure, leaves, members[p]) for leaves in (z, d))
    state = jax.tree.unflatten(
        jax.tree.structure(shapes_of(outer.init, params)), jax.tree.leaves(outer_states[p])
    )
    moved, state = apply(outer, displacement, state, params)
    new = jax.tree.leaves(moved)
    kept = [_blended(z, x[i], blend) for z, i in zip(new, members[p], strict=True)]
    states = put(outer_states, [p], [_stored(outer, params, state)])
    return put(z, members[p], new), states, put(x, members[p], kept)


def outer_init(
    outer: optax.GradientTransformation, params: Params, members: list[list[int]]
) -> list[PyTree]:
    """The initial state of the outer rule for each fragment."""
    leaves, structure = jax.tree.flatten(params)
    parts = [_masked(structure, leaves, which) for which in members]
    return [_stored(outer, part, outer.init(part)) for part in parts]


def _masked(structure: Any, leaves: list[Any], which: list[int]) -> Params:
    """The parameters of a fragment at their places in the whole pytree, for rules that choose by path.

    As under `optax.masked`, there is an `optax.MaskedNode` in place of each other leaf.
    """
    return jax.tree.unflatten(
        structure, [x if i in which else optax.MaskedNode() for i, x in enumerate(leaves)]
    )


def _stored(outer: optax.GradientTransformation, params: Params, state: PyTree) -> PyTree:
    """The state with the paths that its leaves have in checkpoints: those for a list of the parameters.

    It stays as it is if the rule has another state for a list, because it chooses parameters by their paths.
    """
    leaves = jax.tree.leaves(state)
    try:
        listed = shapes_of(outer.init, jax.tree.leaves(params))
    except UNFIT:
        return state
    kinds = [(x.shape, x.dtype) for x in jax.tree.leaves(listed)]
    same = kinds == [(x.shape, x.dtype) for x in leaves]
    return jax.tree.unflatten(jax.tree.structure(listed), leaves) if same else state


def _blended(z: jax.Array, x: jax.Array, blend: float) -> jax.Array:
    """(1 - blend) z + blend x in at least float32; exactly z if `blend` is 0."""
    z = worker.vary(z)
    if not blend:
        return z
    wide = worker.accumulation_dtype(z.dtype)
    return ((1 - blend) * z.astype(wide) + blend * x.astype(wide)).astype(z.dtype)
