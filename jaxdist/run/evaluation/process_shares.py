"""Checks that processes evaluate the same data, and exchanges the results of their shares of the batches."""

import io
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.processes.global_arrays import gather_processes
from jaxdist.run.evaluation.merged_results import as_native
from jaxdist.type_aliases import PyTree


def check_same_data(name: str, *facts: str) -> None:
    """Rejects an evaluation whose data differ between processes."""
    answers = coordinator.all_gather_json(f"evaluation {name}", facts)
    # A process without an answer is skipped: its watchdog ends it.
    for texts in zip(*(answer or answers[0] for answer in answers), strict=True):
        for process, text in enumerate(texts):
            if text != texts[0]:
                raise Refused(
                    f"the evaluation {name!r} has {texts[0]} in process 0 and {text} in process {process}: "
                    "expected the same data in every process; write batches() so that it depends neither on "
                    "jax.process_index() nor on numbers that are drawn without a seed"
                )


def gather_results(results: Mapping[int, PyTree], structure: Any) -> dict[int, PyTree]:
    """The results of all processes by the numbers of their batches; all processes must call this function.

    Args:
      results: those of this process, of any shapes. There may be none.
      structure: the tree structure of each result.
    """
    message = np.frombuffer(_encode(results), np.uint8)
    lengths = gather_processes(np.array([len(message)], np.int64))
    padded = np.pad(message, (0, int(lengths.max()) - len(message)))

    gathered: dict[int, PyTree] = {}
    for received in gather_processes(padded[None]):
        gathered |= _decode(received.tobytes(), structure)
    return gathered


def _encode(results: Mapping[int, PyTree]) -> bytes:
    stream = io.BytesIO()
    np.save(stream, np.array(list(results), np.int64))
    for result in results.values():
        for leaf in jax.tree.leaves(result):
            np.save(stream, as_native(leaf), allow_pickle=False)
    return stream.getvalue()


def _decode(message: bytes, structure: Any) -> dict[int, PyTree]:
    stream = io.BytesIO(message)
    results = {}
    for number in np.load(stream).tolist():
        leaves = [np.load(stream) for _ in range(structure.num_leaves)]
        results[number] = structure.unflatten(leaves)
    return results
