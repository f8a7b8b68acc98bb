"""Runs a user's function on each example, such as decoding or augmentation, in a process on each core."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdist.data.batches import check_share, convert_tensors
from jaxdist.data.global_streams import (
    FORWARDED,
    GlobalBatches,
    divide_stream,
    has_global_batches,
)
from jaxdist.data.parallel.batch_pool import BatchPool, Plan
from jaxdist.data.parallel.global_generators import keep_global_generators, seed_example
from jaxdist.data.parallel.layouts import Arrays, check_same_shapes, read_layout
from jaxdist.data.parallel.read_ahead import ReadAhead
from jaxdist.data.parallel.selectable_batches import SelectableBatches
from jaxdist.data.served_batches import notes_batches
from jaxdist.data.stream import convert_examples
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.utils.annotations import read_signature
from jaxdist.utils.arguments import check_count, check_seed

MapExample = Callable[[PyTree, np.random.Generator], PyTree]

# With this last counter, the seeds differ from those that order the examples and crop photographs.
SEED_TAG = 2


def map_examples(stream: Any, function: MapExample, *, seed: int = 0) -> Any:
    """Applies a function to each example of a stream, in a process on each core and a few steps ahead.

    Let the stream hold what is small, such as file names or indices, and let the function read and augment.
    The batches do not depend on the number of processes, and a small job starts none.

    Args:
      stream: any stream, such as a `jd.data.Stream`.
      function: `function(example, rng)` gets one example without a batch axis, and returns a pytree of arrays
        or numbers. It draws random numbers from the NumPy generator `rng`, or from the global generators of
        Python, NumPy and PyTorch, which are seeded for each example. It may be a closure, or be defined in a
        notebook. Each process gets a copy of whatever it refers to, except for memory maps, and sees no
        accelerator.
      seed: together with the step and the example's place in the batch, it decides the state of `rng`.

    Returns:
      A stream, whose leaves are the results of the function, stacked like those of `stream`.

    Example:
      >>> import jaxdist as jd
      >>> names = jd.data.Stream(np.array(["a.wav", "bb.wav"]), batch_size=2)
      >>> stream = map_examples(names, lambda name, rng: {"length": len(name), "noise": rng.random(4)})
      >>> sorted(stream.batch(0)["length"].tolist()), stream.batch(0)["noise"].shape
      ([5, 6], (2, 4))
    """
    if not callable(getattr(stream, "batch", None)):
        raise Refused(
            f"map_examples got a {type(stream).__name__}: expected a stream; write jd.data.Stream(examples, "
            "batch_size=32)"
        )
    if has_global_batches(stream):
        divide = partial(_map_divided, stream, Mapper(function), check_seed(seed))
        return GlobalBatches(divide(1), divide=divide)
    return MappedStream(stream, Mapper(function), seed=check_seed(seed))


def map_test_examples(
    examples: PyTree, function: MapExample, *, batch_size: int, seed: int = 0
) -> Callable[[], Iterator[PyTree]]:
    """Applies a function to all examples in order, like `map_examples`, for the `batches` of an evaluation.

    Args:
      examples: an array or a list, or a dict of these, with one entry for each example.
      function: see `map_examples`. An example gets the same `rng` in every evaluation.
      batch_size: examples per batch; the last one may be smaller.
      seed: together with the index of an example, it decides the state of `rng`.

    Example:
      >>> batches = map_test_examples(["a", "bb", "ccc"], lambda name, rng: len(name), batch_size=2)
      >>> [batch.tolist() for batch in batches()]
      [[1, 2], [3]]
    """
    batch_size = check_count("batch_size", batch_size)
    seed = check_seed(seed)
    arrays = convert_examples(examples)
    lengths = {leaf.shape[:1] for leaf in jax.tree.leaves(arrays)}
    if len(lengths) != 1 or () in lengths:
        raise Refused(
            f"the arrays of the test examples have the lengths {sorted(lengths)}: expected one number of "
            'examples; write {"file": files, "label": labels}'
        )
    (count,) = lengths.pop()
    steps = -(-count // batch_size)
    mapper = Mapper(function)

    def select_examples(numbers: Sequence[int], place: int) -> Job:
        start = numbers[place] * batch_size
        rows = range(count)[start : start + batch_size]
        selected = jax.tree.map(lambda x: x[rows.start : rows.stop], arrays)
        return Job(selected, [(seed, row, 0, 0, SEED_TAG) for row in rows])

    def select(numbers: Sequence[int]) -> Iterator[tuple[int, PyTree]]:
        make_job = partial(select_examples, numbers)
        for place, number in enumerate(numbers):
            yield number, mapper.load(place, make_job, selection=make_job, end=len(numbers))

    def batches() -> SelectableBatches:
        in_order = (batch for _, batch in select(range(steps)))
        return SelectableBatches(in_order, steps, select)

    return batches


class Job(NamedTuple):
    """Examples with leaves `[examples, ...]`, and the seed and the counters of each one's generator."""

    examples: PyTree
    seeds: list[tuple[int, ...]]


class Mapper:
    """Applies a function to the examples of batches, and restores the structure of its results."""

    def __init__(self, function: MapExample) -> None:
        if not callable(function):
            raise Refused(
                f"function={function!r:.80}: expected a function; write lambda example, rng: ..."
            )
        self._function = function
        self._loader = ReadAhead(BatchPool(partial(_map_job, function), has_user_code=True))
        self._structure: Any = None
        self._names: list[str] = []

    def load(self, step: int, select_examples: Callable[[int], Job], **options: Any) -> PyTree:
        """The results for `select_examples(step)`, stacked; `options` are those of `ReadAhead.load`."""
        if self._structure is None:
            job = select_examples(step)
            with keep_global_generators():
                first = _apply(self._function, job, 0)
            self._names = list(_name_leaves(first))
            self._structure = jax.tree.structure(first)

        arrays = self._loader.load(step, partial(_plan, select_examples), **options)
        if set(arrays) != set(self._names):
            raise Refused(
                f"the function returns {list(arrays)} in step {step}: expected {self._names}, as before"
            )
        return jax.tree.unflatten(self._structure, [arrays[name] for name in self._names])


class MappedStream:
    """The result of `map_examples` for a stream with an axis of workers.

    If its batches are those of a global stream, `is_divided` gives each example the seed that it has there.
    """

    _returns_new_arrays = True

    def __init__(self, stream: Any, mapper: Mapper, *, seed: int, is_divided: bool = False) -> None:
        self.stream = stream
        self.workers: int = stream.workers
        self._is_divided = is_divided
        self._mapper = mapper
        self._seed = seed
        self._batch_sizes: set[int] = set()

    def __getattr__(self, name: str) -> Any:
        if name in (*FORWARDED, "batch_size", "reads_all"):
            return getattr(self.stream, name)
        raise AttributeError(name)

    @notes_batches
    def batch(
        self, step: int, *, workers: Sequence[int] | None = None, examples: slice | None = None
    ) -> PyTree:
        """The batch of one step; see `jd.data.Stream.batch`."""
        chosen = tuple(range(self.workers) if workers is None else workers)
        places = examples or slice(None)
        select = partial(self._select_examples, chosen, places)
        selection = (self.workers, chosen, places.start, places.stop, places.step)
        batch = self._mapper.load(step, select, selection=selection)
        return jax.tree.map(
            lambda x: x.reshape(len(chosen), len(x) // len(chosen), *x.shape[1:]), batch
        )

    def _select_examples(self, workers: Sequence[int], places: slice, step: int) -> Job:
        """Reads some rows of a batch, and lists them one after the other."""
        stream = self.stream
        arguments = read_signature(stream.batch).parameters
        batch_size = getattr(stream, "batch_size", None)
        is_share = places != slice(None)
        if is_share and {"workers", "examples"} <= arguments.keys() and batch_size is not None:
            batch = stream.batch(step, workers=workers, examples=places)
        else:
            batch = _read_workers(stream, step, workers, can_select="workers" in arguments)
            batch_size = jax.tree.leaves(batch)[0].shape[1]
            check_share(places, batch_size, self._batch_sizes)
            batch = jax.tree.map(lambda x: x[:, places], batch)

        positions = [(int(worker), row) for worker in workers for row in range(batch_size)[places]]
        if self._is_divided:
            positions = [(0, worker * batch_size + row) for worker, row in positions]
        seeds = [(self._seed, step, worker, row, SEED_TAG) for worker, row in positions]
        # This copies, because a stream may draw its next batch into the same arrays.
        examples = jax.tree.map(lambda x: np.array(x).reshape(len(seeds), *x.shape[2:]), batch)
        return Job(examples, seeds)


def _map_divided(stream: Any, mapper: Mapper, seed: int, workers: int) -> MappedStream:
    return MappedStream(divide_stream(stream, workers), mapper, seed=seed, is_divided=True)


def _read_workers(stream: Any, step: int, workers: Sequence[int], *, can_select: bool) -> PyTree:
    if can_select:
        return stream.batch(step, workers=workers)
    return jax.tree.map(lambda x: x[np.array(workers)], stream.batch(step))


def _plan(select_examples: Callable[[int], Job], step: int) -> Plan:
    job = select_examples(step)

    def make_chunk(rows: slice) -> Job:
        return Job(jax.tree.map(lambda x: x[rows], job.examples), job.seeds[rows])

    return Plan(len(job.seeds), make_chunk, partial(_describe_example, job))


def _describe_example(job: Job, row: int) -> str:
    example = jax.tree.map(lambda x: x.item(row) if x.ndim == 1 else x[row], job.examples)
    return f"the example {' '.join(repr(example).split()):.200}"


def _map_job(function: MapExample, job: Job) -> Arrays:
    with keep_global_generators():
        results = [_name_leaves(_apply(function, job, row)) for row in range(len(job.seeds))]
    layouts = [read_layout({name: x[None] for name, x in result.items()}) for result in results]
    for layout in layouts:
        check_same_shapes(layouts[0], layout)
    return {name: np.stack([result[name] for result in results]) for name in results[0]}


def _apply(function: MapExample, job: Job, row: int) -> PyTree:
    # The function gets a copy, which it may change in place.
    example = jax.tree.map(lambda x: x[row].copy() if x.ndim > 1 else x[row], job.examples)
    try:
        result = function(example, seed_example(job.seeds[row]))
    except Exception as error:
        error.add_note(f"The function was given {_describe_example(job, row)}")
        raise
    if result is None:
        raise Refused(
            f"the function returns None for {_describe_example(job, row)}: expected arrays; return a mask "
            "for an example that the loss should leave out"
        )
    return convert_tensors(result)


def _name_leaves(result: PyTree) -> Arrays:
    leaves = jax.tree.leaves_with_path(result)
    return {f"result{jax.tree_util.keystr(path)}": np.array(leaf) for path, leaf in leaves}
