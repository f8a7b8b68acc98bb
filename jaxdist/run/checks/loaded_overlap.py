"""Finds test examples among the training batches that a run loads anyway.

The examples of a data loader cannot be compared before the run: loading them would take long, and would
advance the loader and its random generators.
"""

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial

import jax
import numpy as np

from jaxdist.data.batches import convert_tensors
from jaxdist.data.global_streams import unwrap_stream
from jaxdist.data.stream import Stream
from jaxdist.errors import Refused
from jaxdist.run.checks import evaluation_data
from jaxdist.run.checks.evaluation_data import Arrays
from jaxdist.run.checks.task import Checked
from jaxdist.run.experiment import Experiment
from jaxdist.tasks import overlap
from jaxdist.tasks.base import Evaluation, Task
from jaxdist.type_aliases import PyTree

# Of a larger example, such as an image, evenly spaced values are compared.
COMPARED_VALUES = 1024
# A stream does not say where its first epoch ends. It has ended once half of so many examples are repeats.
WINDOW_EXAMPLES = 32


class LoadedOverlap:
    """Compares the first epoch of a run's training examples with those of its held-out evaluations.

    Args:
      experiment: the experiment that is trained.
      checked: the result of `check_start`.
      reported: the evaluations whose overlap has had its warning already.
    """

    def __init__(self, experiment: Experiment, checked: Checked, reported: Collection[str]) -> None:
        task = experiment.task
        self._evaluations = task.evaluations
        self._watched: set[str] = set()
        # The streams of jaxdist's own tasks compare their files when they find them.
        has_own_check = type(unwrap_stream(task.stream)).__module__.startswith("jaxdist.tasks")
        if experiment.privacy is None and not has_own_check:
            self._watched = _list_uncompared(task, checked) - set(reported)

        self.is_collecting = bool(self._watched)
        self._training_hashes: list[int] = []
        self._distinct_hashes: set[int] = set()
        self._pending_hashes: list[int] = []
        self._test_hashes: dict[str, list[int]] = {}
        self._all_test_hashes: dict[str, set[int]] = {}

    def add(self, calls: Sequence[tuple[range, PyTree]]) -> None:
        """Notes a result of `batch_loading.batches_of`."""
        for steps, batches in calls:
            if not self.is_collecting:
                return
            example_axes = 2 if len(steps) == 1 else 3
            self._pending_hashes += self._hash_training_batches(batches, example_axes)
            self._take_whole_windows()

    def load_first_epoch(self, load: Callable[[int], PyTree], steps: int) -> None:
        """Loads the batches of a run that has no steps left, but has still to evaluate its last one."""
        with contextlib.suppress(Refused):  # A generator cannot go back.
            for step in range(steps):
                if not self.is_collecting:
                    return
                self.add([(range(step, step + 1), load(step))])

    def watch_evaluations(self) -> dict[str, Evaluation]:
        """Returns the task's evaluations, which report after a pass the examples that were trained on."""
        evaluations = dict(self._evaluations)
        for name in self._watched:
            batches = partial(self._read_and_compare, name)
            evaluations[name] = evaluations[name]._replace(batches=batches)
        return evaluations

    def _hash_training_batches(self, batches: PyTree, example_axes: int) -> list[int]:
        # Reading an array from an accelerator would make the loader wait for the step.
        is_on_host = all(isinstance(leaf, np.ndarray) for leaf in jax.tree.leaves(batches))
        arrays = evaluation_data.name_arrays(batches) if is_on_host else {}
        examples = evaluation_data.flatten_examples(arrays, example_axes)
        hashes = self._hash_examples(examples)
        if not hashes:
            self.is_collecting = False
        return hashes

    def _take_whole_windows(self) -> None:
        """Moves hashes to those of the first epoch, until that ends."""
        start = 0
        while self.is_collecting and start + WINDOW_EXAMPLES <= len(self._pending_hashes):
            window = self._pending_hashes[start : start + WINDOW_EXAMPLES]
            start += WINDOW_EXAMPLES
            repeats = sum(example in self._distinct_hashes for example in window)
            is_full = len(self._training_hashes) >= overlap.COMPARED_ROWS
            if 2 * repeats >= WINDOW_EXAMPLES or is_full:
                self.is_collecting = False
            else:
                self._training_hashes += window
                self._distinct_hashes.update(window)
        del self._pending_hashes[:start]

    def _read_and_compare(self, name: str) -> Iterator[PyTree]:
        evaluation = self._evaluations[name]
        is_first_pass = name not in self._test_hashes
        hashes: list[int] = []
        for batch in evaluation.batches():
            if is_first_pass and len(hashes) < overlap.COMPARED_ROWS:
                hashes += self._hash_examples(
                    evaluation_data.split_batch(evaluation, convert_tensors(batch))
                )
            yield batch

        if is_first_pass:
            self._test_hashes[name] = overlap.drop_repeated_rows(hashes)
            self._all_test_hashes[name] = set(hashes)
        training_hashes = (
            self._training_hashes.copy()
        )  # The thread that loads batches adds to them.
        is_last_comparison = not self.is_collecting
        shared = overlap.count_shared_rows(training_hashes, self._test_hashes[name])
        # Whoever trains on nothing but the examples of an evaluation has made no split.
        if shared and not self._all_test_hashes[name].issuperset(training_hashes):
            found = evaluation_data.Overlap(shared, len(self._test_hashes[name]))
            evaluation_data.report_overlap(name, found)
        if shared or is_last_comparison:
            self._test_hashes[name] = []

    def _hash_examples(self, examples: Arrays) -> list[int]:
        columns = [*map(_thin_out, evaluation_data.select_inputs(examples))]
        if not columns:
            return []
        return overlap.hash_rows(columns, evaluation_data.find_counted_rows(examples))


def _list_uncompared(task: Task, checked: Checked) -> set[str]:
    """The held-out evaluations that `check_evaluation_data` could not compare whole, in memory."""
    names = set()
    for name, evaluation in task.evaluations.items():
        has_arrays = evaluation_data.holds_arrays(evaluation, checked.evaluations[name].batch)
        is_in_memory = has_arrays and isinstance(task.stream, Stream)
        if evaluation_data.needs_comparison(task, name) and not is_in_memory:
            names.add(name)
    return names


def _thin_out(array: np.ndarray) -> np.ndarray:
    """Reduces `[examples, ...]` to `[examples, values]`, with at most `COMPARED_VALUES` values."""
    values = array.reshape(len(array), -1)
    stride = 1 + (values.shape[1] - 1) // COMPARED_VALUES
    return values[:, :: max(stride, 1)]
