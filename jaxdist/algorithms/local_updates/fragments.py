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
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.arguments import check_count
from jaxdist.worker import layout
from jaxdist.worker.shapes import cached_eval_shape


class FragmentSchedule(NamedTuple):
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
    def lead_steps(self) -> int:
        """A message that is sent after `taken` steps is applied at step `taken + lead_steps`."""
        return max(self.delay, 1)

    def branch_to_apply(self, step: jax.Array) -> jax.Array:
        """1 + the fragment that is applied at this step; 0 if none is."""
        p = (step // self.spacing - 1) % self.fragments
        return jnp.where((step > self.delay) & (step % self.spacing == 0), p + 1, 0)

    def branch_to_send(self, taken: jax.Array) -> jax.Array:
        """1 + the fragment that is sent in the step after `taken` steps; 0 if none is."""
        return self.branch_to_apply(taken + self.lead_steps)

    def fragment_to_send(self, taken: int) -> int | None:
        """As `branch_to_send`, for a Python integer: the fragment that is sent, or None.

        >>> turns = FragmentSchedule(period=4, fragments=2, delay=1)
        >>> [turns.fragment_to_send(taken) for taken in range(5)]
        [None, 0, None, 1, None]
        """
        arrival_step = taken + self.lead_steps
        if arrival_step % self.spacing or arrival_step <= self.delay:
            return None
        return (arrival_step // self.spacing - 1) % self.fragments

    def count_earlier_messages(self, p: int, arrival_step: Any) -> Any:
        """How often fragment p was sent before the message that is applied at `arrival_step`."""
        # A message that would have been sent before step 1 does not exist.
        first_arrival_step = (p + 1) * self.spacing
        missed = 1 if first_arrival_step <= self.delay else 0
        return (arrival_step // self.spacing - 1) // self.fragments - missed


def switch_fragment(
    branch: int | jax.Array, count: int, step: Callable[[int, PyTree], PyTree], carry: PyTree
) -> PyTree:
    """`step(p, carry)` for fragment p = branch - 1; `carry` unchanged if `branch` is 0."""
    if isinstance(branch, int):
        return step(branch - 1, carry) if branch else carry
    for p in range(count):
        carry = when(branch == p + 1, partial(step, p), carry)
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


def assign_pieces(params: Params, fragments: int | Layers | PyTree) -> list[list[Piece]]:
    """The pieces of each fragment, in the order of their leaves.

    >>> [[piece.leaf for piece in pieces] for pieces in assign_pieces({"a": 1.0, "b": 2.0, "c": 3.0}, 2)]
    [[0, 2], [1]]
    """
    leaves, structure = jax.tree.flatten(params)
    if isinstance(fragments, Layers):
        return _assign_layers(params, *fragments)

    if isinstance(fragments, int):
        if fragments > len(leaves):
            raise Refused(
                f"fragments={fragments} of parameters with {len(leaves)} leaves: a fragment would be "
                f"empty; write fragments={len(leaves)} or fewer, or jd.layers for layers that are stacked"
            )
        pieces = [Piece(i) for i in range(len(leaves))]
        return [pieces[p::fragments] for p in range(fragments)]

    labels, label_structure = jax.tree.flatten(fragments)
    if label_structure != structure:
        raise Refused(
            f"fragments has the structure {label_structure}, the parameters have {structure}; write one "
            "label for each leaf: jax.tree.map(lambda x: label, params)"
        )
    pieces_by_label = {label: [] for label in sorted(set(labels))}
    for i, label in enumerate(labels):
        pieces_by_label[label].append(Piece(i))
    return list(pieces_by_label.values())


def _assign_layers(params: Params, prefix: str, parts: int, spread: bool) -> list[list[Piece]]:
    pieces: list[list[Piece]] = [[] for _ in range(parts)]
    names = []
    whole_leaves = 0
    has_stacked_leaf = False
    for i, (path, x) in enumerate(jax.tree.leaves_with_path(params)):
        name = jax.tree_util.keystr(path, simple=True, separator="/")
        names.append(name)
        is_stacked = not prefix or f"{name}/".startswith(f"{prefix}/")
        is_spread = spread and len(x.shape) > 1 and x.shape[0] >= parts
        if is_stacked:
            has_stacked_leaf = True
        elif not is_spread:
            pieces[whole_leaves % parts].append(Piece(i))
            whole_leaves += 1
            continue

        if not x.shape or x.shape[0] < parts:
            raise Refused(
                f"jd.layers({prefix!r}, {parts}): {name} has the shape {x.shape}, expected a first axis "
                f"of at least {parts} layers; write fewer parts, or a prefix of stacked layers only"
            )
        for p in range(parts):
            pieces[p].append(Piece(i, slice(p, None, parts)))

    if not has_stacked_leaf:
        raise Refused(
            f"jd.layers({prefix!r}, {parts}): no parameter has this prefix; write the beginning of a path "
            f"such as {names[len(names) // 2]!r}"
        )
    return pieces


def take_pieces(leaves: list[Any], pieces: list[Piece]) -> list[Any]:
    """Selects some pieces from the leaves."""
    return [leaves[i] if rows is None else _take_rows(leaves[i], rows) for i, rows in pieces]


def _take_rows(x: Any, rows: slice) -> Any:
    """`x[rows]`; that may be a gather, for which XLA replicates an array that is split over devices."""
    if isinstance(x, np.ndarray) or not layout.axes():
        return x[rows]
    return lax.slice_in_dim(x, rows.start, len(x), rows.step)


def _put_rows(x: jax.Array, rows: slice, new: jax.Array) -> jax.Array:
    """`x.at[rows].set(new)`, without a scatter if the array is split over devices."""
    if not layout.axes():
        return x.at[rows].set(new)

    last_row = range(len(x))[rows][-1]
    padding = [(0, 0, 0)] * x.ndim
    padding[0] = (rows.start, len(x) - 1 - last_row, rows.step - 1)  # before, after, between
    spaced = lax.pad(new, jnp.zeros((), new.dtype), padding)
    is_replaced = lax.broadcasted_iota(np.int32, x.shape, 0) % rows.step == rows.start
    return jnp.where(is_replaced, spaced, x)


def piece_shapes(leaves: list[Any], pieces: list[Piece]) -> list[jax.ShapeDtypeStruct]:
    """The shapes that `take_pieces` would return; the leaves may be shapes too."""
    placeholders = take_pieces([np.broadcast_to(0, x.shape) for x in leaves], pieces)
    return [
        jax.ShapeDtypeStruct(x.shape, leaves[i].dtype)
        for x, (i, _) in zip(placeholders, pieces, strict=True)
    ]


def put_pieces(values: list[Any], pieces: list[Piece], new: list[Any]) -> list[Any]:
    """A copy of the list of leaves in which some pieces are replaced."""
    values = [*values]
    for (i, rows), value in zip(pieces, new, strict=True):
        values[i] = value if rows is None else _put_rows(values[i], rows, value)
    return values


def piece_deltas(z: list[jax.Array], x: list[jax.Array], pieces: list[Piece]) -> list[jax.Array]:
    """z - x of some pieces, in at least float32."""
    return model_delta(take_pieces(z, pieces), take_pieces(x, pieces))


def step_pieces(
    outer: optax.GradientTransformation,
    structure: Any,
    pieces: list[Piece],
    z: list[jax.Array],
    d: list[jax.Array],
    state: PyTree,
) -> tuple[list[jax.Array], PyTree]:
    """The pieces `z` of a fragment and the state of its outer optimizer, after a step along `d`."""
    params = _mask_other_leaves(structure, z, pieces)
    delta = _mask_other_leaves(structure, d, pieces)
    state_structure = jax.tree.structure(cached_eval_shape(outer.init, params))
    state = state_structure.unflatten(jax.tree.leaves(state))

    new_params, state = apply(outer, delta, state, params)
    return jax.tree.leaves(new_params), _to_checkpoint_structure(outer, params, state)


def merge_pieces(
    x: list[jax.Array],
    pieces: list[Piece],
    new: list[jax.Array],
    blend: float,
    sent: list[jax.Array] | None,
) -> list[jax.Array]:
    """A worker's parameters with new outer pieces: blended, or plus the progress since `sent` if given."""
    x_p = take_pieces(x, pieces)
    if sent is None:
        x_p = [_blend(z, own, blend) for z, own in zip(new, x_p, strict=True)]
    else:
        progress = model_delta(x_p, take_pieces(sent, pieces))
        x_p = [(z.astype(d.dtype) + d).astype(z.dtype) for z, d in zip(new, progress, strict=True)]
    return put_pieces(x, pieces, x_p)


def record_sent(
    branch: int | jax.Array, members: list[list[Piece]], sent: Params, x: Params
) -> Params:
    """Copies the fragment `branch` - 1 of a worker's parameters, if any, to `sent`."""
    leaves, structure = jax.tree.flatten(x)

    def copy(p: int, old: list[jax.Array]) -> list[jax.Array]:
        return put_pieces(old, members[p], take_pieces(leaves, members[p]))

    sent_leaves = jax.tree.leaves(worker.vary(sent))
    return structure.unflatten(switch_fragment(branch, len(members), copy, sent_leaves))


def init_outer_states(
    outer: optax.GradientTransformation, params: Params, members: list[list[Piece]]
) -> list[PyTree]:
    """The initial state of the outer optimizer for each fragment."""
    return [
        _to_checkpoint_structure(outer, fragment, outer.init(fragment))
        for fragment in split_fragments(params, members)
    ]


def split_fragments(params: Params, members: list[list[Piece]]) -> list[Params]:
    """The parameters of each fragment, as its outer optimizer gets them."""
    leaves, structure = jax.tree.flatten(params)
    return [
        _mask_other_leaves(structure, take_pieces(leaves, pieces), pieces) for pieces in members
    ]


def _mask_other_leaves(structure: Any, values: list[Any], pieces: list[Piece]) -> Params:
    """The parameters of a fragment at their places in the whole pytree, for optimizers that select by path.

    As under `optax.masked`, there is an `optax.MaskedNode` in place of each other leaf.
    """
    leaves = [optax.MaskedNode()] * structure.num_leaves
    for piece, value in zip(pieces, values, strict=True):
        leaves[piece.leaf] = value
    return structure.unflatten(leaves)


def _to_checkpoint_structure(
    outer: optax.GradientTransformation, params: Params, state: PyTree
) -> PyTree:
    """Restructures an optimizer state as if the parameters were a list, which is how checkpoints store it.

    The state is returned unchanged if the optimizer has a different state for a list, because it selects
    parameters by their paths.
    """
    leaves = jax.tree.leaves(state)
    try:
        list_state = cached_eval_shape(outer.init, jax.tree.leaves(params))
    except STRUCTURE_ERRORS:
        return state

    list_leaves, list_structure = jax.tree.flatten(list_state)
    if [(x.shape, x.dtype) for x in list_leaves] != [(x.shape, x.dtype) for x in leaves]:
        return state
    return list_structure.unflatten(leaves)


def _blend(z: jax.Array, x: jax.Array, blend: float) -> jax.Array:
    """(1 - blend) z + blend x in at least float32; exactly z if `blend` is 0."""
    z = worker.vary(z)
    if not blend:
        return z
    wide = worker.accumulation_dtype(z.dtype)
    return ((1 - blend) * z.astype(wide) + blend * x.astype(wide)).astype(z.dtype)
