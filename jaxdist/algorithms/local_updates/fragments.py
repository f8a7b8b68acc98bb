"""Fragments of the parameters: the leaves of each, and the steps at which it is sent and applied."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from jaxdist import worker
from jaxdist.algorithms.base import apply
from jaxdist.algorithms.local_updates.outer_step import model_delta
from jaxdist.algorithms.optax_tools.elementwise import STRUCTURE_ERRORS
from jaxdist.algorithms.periodic import when
from jaxdist.communication import reduction
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.arguments import check_count
from jaxdist.worker import layout
from jaxdist.worker.shapes import cached_eval_shape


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


def switch_fragment(which: Any, count: int, step: Callable[[int, Any], Any], carry: Any) -> Any:
    """`step(p, carry)` for fragment p = which - 1; `carry` unchanged if `which` is 0."""
    if isinstance(which, int):
        return step(which - 1, carry) if which else carry
    for p in range(count):
        carry = when(which == p + 1, partial(step, p), carry)
    return carry


class Layers(NamedTuple):
    """Fragments that cut through stacked layers; made by `layers`."""

    path_prefix: str
    parts: int
    spread: bool = False


def layers(path_prefix: str, parts: int, *, spread: bool = False) -> Layers:
    """Fragments of `jd.streaming_diloco` for a model that scans over layers, so that a leaf holds them all.

    The first axis of the leaves under the prefix counts layers, and layer l belongs to fragment l mod
    `parts`. So does leaf l of the other leaves, in the order of `jax.tree.leaves`. An unrolled model with
    these labels follows the same trajectory.

    Args:
      path_prefix: the keys that lead to the stacked layers, for example "params/blocks". With "", all leaves
        are stacked.
      parts: the number of fragments.
      spread: whether to divide the other leaves among the fragments too, row r to fragment r mod `parts`.
        Otherwise the fragment with the embedding of a language model can be several times as large as the
        others. Vectors, and leaves with fewer rows than `parts`, stay whole.

    Example:
      >>> import jaxdist as jd
      >>> fragments = jd.layers("blocks", 2)
      >>> algorithm = jd.streaming_diloco(optax.sgd(0.1), optax.sgd(0.7), period=4, fragments=fragments)
    """
    if not isinstance(path_prefix, str):
        raise Refused(f'path_prefix={path_prefix!r}: expected text; write jd.layers("blocks", 4)')
    return Layers(path_prefix.strip("/"), check_count("parts", parts), spread)


class Piece(NamedTuple):
    """A fragment's part of one leaf: the leaf's index in `jax.tree.leaves`, and its rows (None: all)."""

    leaf: int
    rows: slice | None = None


def groups(params: Params, fragments: int | Layers | PyTree) -> list[list[Piece]]:
    """The pieces of each fragment, in the order of their leaves.

    >>> [[piece.leaf for piece in pieces] for pieces in groups({"a": 1.0, "b": 2.0, "c": 3.0}, 2)]
    [[0, 2], [1]]
    """
    leaves, structure = jax.tree.flatten(params)
    if isinstance(fragments, Layers):
        return _of_layers(params, *fragments)
    if isinstance(fragments, int):
        if fragments > len(leaves):
            raise Refused(
                f"fragments={fragments} of parameters with {len(leaves)} leaves: a fragment would be "
                f"empty; write fragments={len(leaves)} or fewer, or jd.layers for layers that are stacked"
            )
        return [[*map(Piece, range(p, len(leaves), fragments))] for p in range(fragments)]
    labels, labelled = jax.tree.flatten(fragments)
    if labelled != structure:
        raise Refused(
            f"fragments has the structure {labelled}, the parameters have {structure}; write one label "
            "for each leaf: jax.tree.map(lambda x: label, params)"
        )
    return [
        [Piece(i) for i, given in enumerate(labels) if given == label]
        for label in sorted(set(labels))
    ]


def _of_layers(params: Params, prefix: str, parts: int, spread: bool) -> list[list[Piece]]:
    pieces: list[list[Piece]] = [[] for _ in range(parts)]
    names, others, stacked = [], 0, 0
    for i, (path, x) in enumerate(jax.tree.leaves_with_path(params)):
        names.append(jax.tree_util.keystr(path, simple=True, separator="/"))
        is_stacked = not prefix or f"{names[-1]}/".startswith(f"{prefix}/")
        stacked += is_stacked
        if not is_stacked and not (spread and len(x.shape) > 1 and x.shape[0] >= parts):
            pieces[others % parts].append(Piece(i))
            others += 1
            continue
        if not x.shape or x.shape[0] < parts:
            raise Refused(
                f"jd.layers({prefix!r}, {parts}): {names[-1]} has the shape {x.shape}, expected a first axis "
                f"of at least {parts} layers; write fewer parts, or a prefix of stacked layers only"
            )
        for p in range(parts):
            pieces[p].append(Piece(i, slice(p, None, parts)))
    if not stacked:
        raise Refused(
            f"jd.layers({prefix!r}, {parts}): no parameter has this prefix; write the beginning of a path "
            f"such as {names[len(names) // 2]!r}"
        )
    return pieces


def take_pieces(leaves: list[Any], which: list[Piece]) -> list[Any]:
    """Selects some pieces from the leaves."""
    return [leaves[i] if rows is None else _rows(leaves[i], rows) for i, rows in which]


def _rows(x: Any, rows: slice) -> Any:
    """`x[rows]`; that may be a gather, for which XLA replicates an array that is split over devices."""
    if isinstance(x, np.ndarray) or not layout.axes():
        return x[rows]
    return lax.slice_in_dim(x, rows.start, len(x), rows.step)


def _with_rows(x: jax.Array, rows: slice, new: jax.Array) -> jax.Array:
    """`x.at[rows].set(new)`, without a scatter if the array is split over devices."""
    if not layout.axes():
        return x.at[rows].set(new)
    gaps = rows.start, len(x) - 1 - range(len(x))[rows][-1], rows.step - 1
    spaced = lax.pad(new, jnp.zeros((), new.dtype), [gaps, *[(0, 0, 0)] * (x.ndim - 1)])
    return jnp.where(
        lax.broadcasted_iota(np.int32, x.shape, 0) % rows.step == rows.start, spaced, x
    )


def piece_shapes(leaves: list[Any], which: list[Piece]) -> list[jax.ShapeDtypeStruct]:
    """The shapes that `take_pieces` would return; the leaves may be shapes too."""
    pieces = take_pieces([np.broadcast_to(0, x.shape) for x in leaves], which)
    return [
        jax.ShapeDtypeStruct(x.shape, leaves[i].dtype)
        for x, (i, _) in zip(pieces, which, strict=True)
    ]


def put_pieces(values: list[Any], which: list[Piece], new: list[Any]) -> list[Any]:
    """A copy of the list of leaves in which some pieces are replaced."""
    values = [*values]
    for (i, rows), value in zip(which, new, strict=True):
        values[i] = value if rows is None else _with_rows(values[i], rows, value)
    return values


def piece_deltas(z: list[jax.Array], x: list[jax.Array], which: list[Piece]) -> list[jax.Array]:
    """z - x of some pieces, in at least float32."""
    return model_delta(take_pieces(z, which), take_pieces(x, which))


def send(
    p: int,
    carry: Any,
    x: list[jax.Array],
    *,
    z: list[jax.Array],
    members: list[list[Piece]],
    mean: Callable[[int, list[jax.Array], reduction.Residual], Any],
) -> Any:
    """Averages the model delta of fragment p over the workers, and updates the state of its compressor."""
    d, shared_residual, local_residual = carry
    mine = piece_deltas(z, x, members[p])
    shared, residual = mean(p, mine, reduction.Residual(shared_residual[p], local_residual[p]))
    shared = [d.astype(z[i].dtype) for d, (i, _) in zip(shared, members[p], strict=True)]
    shared_residual, local_residual = (
        put_pieces(shared_residual, [Piece(p)], [residual.shared]),
        put_pieces(local_residual, [Piece(p)], [residual.local]),
    )
    return put_pieces(d, members[p], shared), shared_residual, local_residual


def outer_step(
    p: int,
    carry: Any,
    d: list[jax.Array],
    *,
    outer: optax.GradientTransformation,
    structure: Any,
    members: list[list[Piece]],
    blend: float,
    sent: list[jax.Array] | None = None,
) -> Any:
    """The outer parameters, outer states and this worker's parameters after the outer step of fragment p."""
    z, outer_states, x = carry
    new, state = step_pieces(
        outer,
        structure,
        members[p],
        take_pieces(z, members[p]),
        take_pieces(d, members[p]),
        outer_states[p],
    )
    states = put_pieces(outer_states, [Piece(p)], [state])
    return put_pieces(z, members[p], new), states, merged(x, members[p], new, blend, sent)


def step_pieces(
    outer: optax.GradientTransformation,
    structure: Any,
    which: list[Piece],
    z: list[jax.Array],
    d: list[jax.Array],
    state: PyTree,
) -> tuple[list[jax.Array], PyTree]:
    """The pieces `z` of a fragment and the state of its outer optimizer, after a step along `d`."""
    params, delta = (_masked(structure, pieces, which) for pieces in (z, d))
    state = jax.tree.structure(cached_eval_shape(outer.init, params)).unflatten(
        jax.tree.leaves(state)
    )
    moved, state = apply(outer, delta, state, params)
    return jax.tree.leaves(moved), _checkpoint_structure(outer, params, state)


def merged(
    x: list[jax.Array],
    which: list[Piece],
    new: list[jax.Array],
    blend: float,
    sent: list[jax.Array] | None,
) -> list[jax.Array]:
    """A worker's parameters with new outer pieces: blended, or plus the progress since `sent` if given."""
    mine = take_pieces(x, which)
    if sent is None:
        return put_pieces(
            x, which, [_blended(*pair, blend) for pair in zip(new, mine, strict=True)]
        )
    progress = model_delta(mine, take_pieces(sent, which))
    kept = [(z.astype(d.dtype) + d).astype(z.dtype) for z, d in zip(new, progress, strict=True)]
    return put_pieces(x, which, kept)


def with_sent(which: Any, members: list[list[Piece]], sent: Params, x: Params) -> Params:
    """Copies the fragment `which` - 1 of a worker's parameters, if any, to `sent`."""
    leaves, structure = jax.tree.flatten(x)

    def copy(p: int, old: list[jax.Array]) -> list[jax.Array]:
        return put_pieces(old, members[p], take_pieces(leaves, members[p]))

    return structure.unflatten(
        switch_fragment(which, len(members), copy, jax.tree.leaves(worker.vary(sent)))
    )


def outer_init(
    outer: optax.GradientTransformation, params: Params, members: list[list[Piece]]
) -> list[PyTree]:
    """The initial state of the outer optimizer for each fragment."""
    leaves, structure = jax.tree.flatten(params)
    parts = [_masked(structure, take_pieces(leaves, which), which) for which in members]
    return [_checkpoint_structure(outer, part, outer.init(part)) for part in parts]


def _masked(structure: Any, values: list[Any], which: list[Piece]) -> Params:
    """The parameters of a fragment at their places in the whole pytree, for optimizers that select by path.

    As under `optax.masked`, there is an `optax.MaskedNode` in place of each other leaf.
    """
    pieces = dict(zip((piece.leaf for piece in which), values, strict=True))
    return structure.unflatten(
        [pieces.get(i, optax.MaskedNode()) for i in range(structure.num_leaves)]
    )


def _checkpoint_structure(
    outer: optax.GradientTransformation, params: Params, state: PyTree
) -> PyTree:
    """Restructures an optimizer state as if the parameters were a list, which is how checkpoints store it.

    The state is returned unchanged if the optimizer has a different state for a list, because it selects
    parameters by their paths.
    """
    leaves = jax.tree.leaves(state)
    try:
        listed = cached_eval_shape(outer.init, jax.tree.leaves(params))
    except STRUCTURE_ERRORS:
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
