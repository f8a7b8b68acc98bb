"""Batches from one source, or from one source per worker, as checked arrays."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdist.data.batches import check_share, convert_tensors
from jaxdist.data.example_axes import (
    LeafAxes,
    move_examples_back,
    move_examples_first,
    resolve_axes,
)
from jaxdist.data.global_streams import check_no_workers, divide_stream
from jaxdist.data.served_batches import notes_batches
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.utils.arguments import is_count

Read = Callable[[int], PyTree]


class Share(NamedTuple):
    """Some examples of some of the `parts` workers among which a batch is divided."""

    parts: int
    workers: slice | list[int]
    examples: slice

    def select_rows(self, rows: int) -> np.ndarray:
        """Their positions in a batch of so many rows: integers `[workers, examples]`."""
        return np.arange(rows).reshape(self.parts, -1)[self.workers, self.examples]


class Indexed(NamedTuple):
    """Reads a source whose batches are made example by example, so that a part of a batch can be read alone.

    Attributes:
      indices: `indices(step)` -> the indices of the examples of that step, in order.
      load: `load(indices)` -> these examples, leaves `[examples, ...]`. The row of an example must not depend
        on the others.
      reader: `reader(step, share)` loads a share of a step with seeded augmentations, in place of `load`.
    """

    indices: Callable[[int], Sequence[Any]]
    load: Callable[[Sequence[Any]], PyTree]
    reader: Any = None

    def __call__(self, step: int) -> PyTree:
        """The whole batch of a step."""
        if self.reader is not None:
            return self.reader(step)
        return self.load(self.indices(step))

    def close(self) -> None:
        """Ends the processes that load examples, if there are any."""
        if self.reader is not None:
            self.reader.close()


@dataclass(frozen=True, eq=False)
class SourceStream:
    """The stream that the adapters return: its batches are read from the sources of other libraries.

    The batches of one source are global, unless `parts` is given. Then each has workers x examples rows,
    and worker i gets the rows from i x examples to (i + 1) x examples - 1. With one source per worker, worker
    i gets the batches of source i. The arrays are read-only, because the same arrays may be returned again.

    Args:
      reads: for each source, a function step -> batch, a pytree with leaves `[rows, ...]`.
      parts: the number of workers that share the rows of one source.
      is_global: whether the batches lack an axis of workers.
      name: the name of the adapter, for messages.
      loaders: the DataLoader of each source, if they are PyTorch's, for checks and messages.
      batch_axes: where the arrays of the sources have their rows.
    """

    reads: Sequence[Read]
    parts: int = field(kw_only=True)
    name: str = field(kw_only=True)
    is_global: bool = field(kw_only=True, default=False)
    loaders: Sequence[Any] = field(kw_only=True, repr=False, default=())
    batch_axes: PyTree = field(kw_only=True, repr=False, default=0)
    _first: dict[int, Any] = field(init=False, repr=False, default_factory=dict)
    _batch_sizes: set[int] = field(init=False, repr=False, default_factory=set)

    @property
    def workers(self) -> int | Any:
        """The number of workers; None if the batches are global."""
        return None if self.is_global else len(self.reads) * self.parts

    @property
    def reads_all(self) -> bool:
        """Whether the rows of some workers can only be read together with those of all others."""
        return self.parts > 1 and not isinstance(self.reads[0], Indexed)

    @property
    def reads_all_examples(self) -> bool:
        """Whether a share of a worker's examples costs as much to read as all of them."""
        return not any(isinstance(read, Indexed) for read in self.reads)

    @property
    def not_resumable(self) -> str:
        """Why a run on this stream may not repeat its batches, with a suggested fix; empty if it does."""
        return next(filter(None, (getattr(read, "refusal", "") for read in self.reads)), "")

    @property
    def has_fresh_batches(self) -> bool:
        """Whether a source is known to give a step another batch than it had before."""
        return any(getattr(read, "has_fresh_batches", False) for read in self.reads)

    @property
    def has_state(self) -> bool:
        """Whether a checkpoint should hold `get_state`, because a source is an iterator of Grain."""
        return any(getattr(read, "is_stored", False) for read in self.reads)

    def get_state(self, step: int) -> dict[str, Any]:
        """The positions of this process's iterators before the batch of a step, as JSON.

        `jaxdist train` stores it with every checkpoint. In your own loop, call it when you save.
        """
        readers: dict[str, Any] = {
            str(i): x for i, x in enumerate(self.reads) if getattr(x, "is_stored", False)
        }
        return {name: state for name, reader in readers.items() if (state := reader.stored(step))}

    def set_state(self, state: Mapping[str, Any]) -> None:
        """Lets the iterators start from a result of `get_state`, instead of reading the earlier batches."""
        readers: dict[str, Any] = {str(i): x for i, x in enumerate(self.reads)}
        for name in state.keys() & readers.keys():
            if getattr(readers[name], "is_stored", False):
                readers[name].restore(state[name])

    def close(self) -> None:
        """Ends the worker processes of indexed DataLoaders, as a run does; a later batch starts new ones."""
        for read in self.reads:
            close = getattr(read, "close", None)
            if close is not None:
                close()

    @notes_batches
    def batch(
        self, step: int, *, workers: Sequence[int] | None = None, examples: slice | None = None
    ) -> PyTree:
        """The batch of one step: leaves `[examples, ...]`, or `[workers, examples, ...]`.

        Args:
          step: zero or more.
          workers: the workers whose rows to read; None: all. Where workers share a source that can only be
            read in order, the rows of all are read.
          examples: which examples of the global batch, or of each worker, to read; None: all.

        Raises:
          Refused: the source ends before this step; a leaf is not an array,
            its rows cannot be divided among the workers, or its shape does not fit the rows of others.
        """
        if step < 0:
            raise Refused(f"batch({step}): expected a step of at least 0; write stream.batch(0)")
        if self.is_global:
            check_no_workers(workers)
            batch = self._rows(0, step, [0], examples, is_whole=examples is None)
            return jax.tree.map(lambda x: x[0, ...], batch)

        chosen = range(self.workers) if workers is None else workers
        is_whole = len(chosen) == self.workers and examples is None
        if self.parts > 1:
            return self._rows(0, step, chosen, examples, is_whole=is_whole)
        each = [self._rows(worker, step, [0], examples, is_whole=is_whole) for worker in chosen]
        self._check_equal_shapes(dict(zip(chosen, each, strict=True)), step)
        return jax.tree.map(lambda *rows: _read_only(np.concatenate(rows)), *each)

    def _rows(
        self,
        source: int,
        step: int,
        workers: Sequence[int],
        examples: slice | None,
        *,
        is_whole: bool,
    ) -> PyTree:
        """Some rows of the workers that share a source: leaves `[workers, examples, ...]`."""
        read, taken = self.reads[source], (_as_slice(workers), examples or slice(None))
        # All processes must run the same program, so a shape may change only where each of them sees that.
        is_fixed = not is_whole and (len(self.reads) > 1 or isinstance(read, Indexed))

        if isinstance(read, Indexed) and len(indices := read.indices(step)) % self.parts == 0:
            share = Share(self.parts, *taken)
            places = share.select_rows(len(indices))
            if read.reader is None:
                part = read.load([indices[i] for i in places.ravel().tolist()])
            else:
                part = read.reader(step, share)
            batch, axes = self._as_rows(part, step)
            self._check_shapes(batch, step, source, is_fixed, missing=len(indices) - places.size)
            check_share(examples, len(indices) // self.parts, self._batch_sizes)
            batch = jax.tree.map(
                lambda x: _read_only(x.reshape(*places.shape, *x.shape[1:])), batch
            )
            return move_examples_back(batch, axes)

        batch, axes = self._as_rows(read(step), step)
        self._check_shapes(batch, step, source, is_fixed)
        check_share(examples, len(jax.tree.leaves(batch)[0]) // self.parts, self._batch_sizes)
        batch = jax.tree.map(lambda x: _read_only(self._cut(x)[taken]), batch)
        return move_examples_back(batch, axes)

    def _as_rows(self, batch: PyTree, step: int) -> tuple[PyTree, LeafAxes]:
        """The batch of a source with leaves `[rows, ...]`, and the axes that had these rows."""
        batch = arrays(batch, step=step, name=self.name)
        axes = resolve_axes(self.batch_axes, batch)
        if all(axis is None for axis in axes):  # `_check_shapes` rejects a single example.
            return batch, [0 for _ in axes]
        return move_examples_first(batch, axes), axes

    @property
    def why_batches_may_differ(self) -> str:
        """What else than the data decides the batches, for messages; empty if nothing is known to."""
        return getattr(self.reads[0], "why_batches_may_differ", "")

    def _check_shapes(
        self, batch: PyTree, step: int, worker: int, is_fixed: bool, *, missing: int = 0
    ) -> None:
        """Rejects rows that the workers cannot share evenly, other dtypes, and other shapes if `is_fixed`.

        `missing` rows of the batch were not read.
        """
        shapes = {
            f"batch{jax.tree_util.keystr(path)}": (
                (*(n + missing for n in leaf.shape[:1]), *leaf.shape[1:]),
                str(leaf.dtype),
            )
            for path, leaf in jax.tree_util.tree_leaves_with_path(batch)
        }
        for leaf, (shape, _) in shapes.items():
            if not shape or shape[0] % self.parts or not shape[0]:
                raise Refused(
                    f"{self.name}: {leaf} of step {step} has shape {shape}: expected a "
                    f"multiple of {self.parts} rows, one part per worker; write batches of {self.parts} x "
                    f"examples rows, and {self._suggest_whole_batches(worker)}"
                )
        first_step, first = self._first.setdefault(0, (step, shapes))
        for leaf in {**first, **shapes}:
            old_shape, old_dtype = first.get(leaf, ((), None))
            new_shape, new_dtype = shapes.get(leaf, ((), None))
            if old_dtype != new_dtype:
                expected = "the same arrays and dtypes in all steps"
            elif is_fixed and old_shape != new_shape:
                expected = (
                    "the same shape in all steps, because this process reads only a part of each batch; "
                    f"{self._suggest_one_shape(worker, old_shape, new_shape)}"
                )
            else:
                continue
            source = "" if len(self.reads) == 1 else f" from the source of worker {worker}"
            raise Refused(
                f"{self.name}: {leaf} of step {step}{source} is {shapes.get(leaf, 'missing')}, and in step "
                f"{first_step} it is {first.get(leaf, 'missing')}: expected {expected}"
            )

    def _check_equal_shapes(self, batches: Mapping[int, PyTree], step: int) -> None:
        """Rejects batches of several sources, leaves `[1, examples, ...]`, that cannot be stacked."""
        (first_worker, first), *others = batches.items()
        first_leaves = jax.tree.leaves_with_path(first)
        for worker, batch in others:
            for (path, x), y in zip(first_leaves, jax.tree.leaves(batch), strict=True):
                if x.shape != y.shape:
                    raise Refused(
                        f"{self.name}: batch{jax.tree_util.keystr(path)} of step {step} has the shape "
                        f"{x.shape[1:]} for worker {first_worker}, and {y.shape[1:]} for worker {worker}: "
                        f"expected the same; {self._suggest_one_shape(worker, x.shape[1:], y.shape[1:])}"
                    )

    def _suggest_one_shape(self, source: int, shape: Sequence[int], other: Sequence[int]) -> str:
        if shape[0] != other[0]:
            return self._suggest_whole_batches(source)
        return 'pad every batch to one fixed length; with transformers, write padding="max_length"'

    def _suggest_whole_batches(self, source: int) -> str:
        """The fix for a batch that lacks rows. A loader that is read by index has no short last batch."""
        loader = self.loaders[source] if self.loaders else None
        is_read_in_order = bool(getattr(self.reads[source], "refusal", ""))
        may_end_short = is_read_in_order and not getattr(loader, "drop_last", False)
        if getattr(loader, "batch_size", None) and not may_end_short:
            return "let collate_fn return a row for every example (replace a bad one instead of dropping it)"
        return "drop a short last batch (drop_remainder=True, drop_last=True, drop_last_batch=True)"

    def _cut(self, leaf: np.ndarray) -> np.ndarray:
        """Reshapes `[workers x examples, ...]` to `[workers, examples, ...]`."""
        return leaf.reshape(self.parts, leaf.shape[0] // self.parts, *leaf.shape[1:])


@divide_stream.register
def _divide(stream: SourceStream, workers: int, *, batch_axes: PyTree = 0) -> SourceStream:
    if stream.batch_axes != 0:
        batch_axes = stream.batch_axes
    return replace(stream, parts=workers, is_global=False, batch_axes=batch_axes)


def _as_slice(workers: Sequence[int]) -> slice | list[int]:
    """The workers as an index: a slice, which copies no rows, if they are consecutive."""
    first, count = workers[0], len(workers)
    neighbors = [*workers] == [*range(first, first + count)]
    return slice(first, first + count) if neighbors else [*workers]


class Sources(NamedTuple):
    """The sources of a stream; see the attributes of `SourceStream` for the other two."""

    each: list[Any]
    parts: int
    is_global: bool


def list_sources(source: Any, workers: int | None, *, name: str) -> Sources:
    """Reads the arguments of an adapter.

    Args:
      source: one source; or, if `workers` is None, also a list with one source per worker.
      workers: how many workers share one source.
      name: the name of the adapter, for messages.

    Raises:
      Refused: `workers` is not a positive integer, or the list is empty.
    """
    if workers is not None:
        if not is_count(workers):
            raise Refused(
                f"{name}: workers={workers!r}: expected a positive number of workers; write workers=8"
            )
        return Sources([source], int(workers), is_global=False)
    if not isinstance(source, list | tuple):
        return Sources([source], 1, is_global=True)
    if not source:
        raise Refused(f"{name}: the list is empty: expected one source, or one for each worker")
    return Sources(list(source), 1, is_global=False)


def arrays(batch: PyTree, *, step: int, name: str) -> PyTree:
    """Converts the leaves of a batch, for example tensors of PyTorch and TensorFlow, to NumPy arrays.

    Raises:
      Refused: the batch is empty, or a leaf is not a numeric array.
    """
    batch = convert_tensors(batch)
    if not jax.tree.leaves(batch):
        raise Refused(
            f"{name}: the batch of step {step} is {batch!r}: expected a pytree of arrays; where a filter "
            "leaves gaps, filter before the batches are formed (grain: .to_iter_dataset().filter(...))"
        )

    # A single number is accepted next to arrays. Numbers alone are an example, and no batch.
    has_rows = any(getattr(leaf, "shape", ()) for leaf in jax.tree.leaves(batch))

    def array(path: Any, leaf: Any) -> np.ndarray:
        if has_rows and isinstance(leaf, int | float):
            return np.asarray(leaf)
        made = np.asarray(leaf) if isinstance(leaf, np.ndarray | np.generic | jax.Array) else None
        if made is None or made.dtype.kind not in "biufcV":
            raise Refused(
                f"{name}: batch{jax.tree_util.keystr(path)} of step {step} is {_short(leaf)}, a "
                f"{type(leaf).__name__}: expected numeric arrays [rows, ...]; drop other fields, encode "
                'text first, and for a Hugging Face data set write dataset.with_format("numpy")'
            )
        return made

    return jax.tree_util.tree_map_with_path(array, batch)


def _read_only(array: np.ndarray) -> np.ndarray:
    """A read-only view."""
    view = array.view()
    view.flags.writeable = False
    return view


def _short(leaf: Any) -> str:
    text = repr(leaf)
    return text if len(text) < 40 else text[:36] + " ..."
