"""Checks that the processes agree on the shapes of a batch, and on the rows that several of them hold."""

import threading
import weakref
from collections import Counter
from collections.abc import Hashable
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh

from jaxdist.execution.sharding.batch_placer import BatchPlacer
from jaxdist.execution.sharding.placement import batch_layout, spans_all_processes
from jaxdist.execution.step_spec import StepSpec
from jaxdist.jaxprs.tracing import is_tracing
from jaxdist.processes import coordinator, equal_values
from jaxdist.processes.shape_log import ShapeLog
from jaxdist.type_aliases import PyTree

JOIN_PARTS = (
    "a batch that is not split is the global batch; join the parts of the processes with "
    "jax.make_array_from_process_local_data"
)
# The first batch may be only a warm-up.
FIRST_CALLS = 2


class Calls:
    """Decides at which calls of one method the processes compare their batches, and so wait for each other.

    These are the first calls and those with new shapes, which compile anyway. With `may_wait` they are also
    the 4th, 8th, 16th and so on of each kind, and the shapes are compared whenever they change. Without a
    coordinator only the number of a call is known to be the same in all processes.
    """

    def __init__(self, name: str, *, may_wait: bool) -> None:
        self._name = name
        self._may_wait = may_wait
        self._counts: Counter[Hashable] = Counter()
        self._log: ShapeLog | None = None
        self._shapes = ""
        self._known_shapes: set[str] = set()

    def count(self, kind: Hashable, shapes: str) -> bool:
        """Counts a call, and returns whether its batch has to be compared."""
        is_connected = coordinator.is_connected()
        is_new = is_connected and self._agree_on(shapes)

        key = kind if is_connected and self._may_wait else None
        self._counts[key] += 1
        count = self._counts[key]
        return is_new or count <= FIRST_CALLS or (self._may_wait and count.bit_count() == 1)

    def _agree_on(self, shapes: str) -> bool:
        """Compares shapes with those of the other processes, and returns whether they are new."""
        is_new = shapes not in self._known_shapes
        self._log = self._log or ShapeLog(self._name)
        if is_new or (self._may_wait and shapes != self._shapes):
            self._log.agree_on_change(shapes)
        else:
            self._log.count_call(shapes)
        self._known_shapes.add(shapes)
        self._shapes = shapes
        return is_new


class SameBatches:
    """The comparisons of one trainer. A run needs none for its steps, whose batches it loads itself."""

    def __init__(self, spec: StepSpec, mesh: Mesh, placer: BatchPlacer) -> None:
        self._spec = spec
        self._placer = placer
        self._has_peers = jax.process_count() > 1 and spans_all_processes(mesh)
        # For the means of the metrics, all workers wait for each other at every step anyway.
        may_wait = spec.execution.metrics == "mean"
        self._steps = Calls("trainer.step", may_wait=may_wait)
        self._transfers = Calls("trainer.put_batch", may_wait=may_wait)
        self._evaluations = Calls("trainer.evaluate", may_wait=True)
        self._shapes_by_layout: dict[Hashable, str] = {}
        # The samples of whole arrays that another thread has transferred, by the ids of the results.
        self._prefetched: dict[int, equal_values.Sample] = {}

    def check_step(self, batch: PyTree, layout: Hashable, *, leading: int) -> None:
        """Checks a valid batch with this `batch_layout`."""
        if self._spec.is_of_run or not self._is_needed():
            return
        is_global = self._spec.axes.has_global_batches
        if layout not in self._shapes_by_layout:
            self._shapes_by_layout[layout] = _describe_shapes(batch, None if is_global else leading)
        shapes = self._shapes_by_layout[layout]
        # The processes may have different numbers of workers.
        if not self._steps.count(layout if is_global else shapes, shapes):
            return

        if not is_global:  # A process may have anything in the rows of other processes' workers.
            batch = self._placer.put(batch, leading=leading, for_step=True)
        self._compare(batch, advice=JOIN_PARTS if is_global else equal_values.SAME_PARTS)

    def check_transfer(self, batch: PyTree, placed: PyTree) -> None:
        """Checks a global batch of which the devices of this process have got only their parts."""
        if placed is batch or not self._spec.axes.has_global_batches or not self._is_needed():
            return
        if threading.current_thread() is threading.main_thread():
            if self._transfers.count(batch_layout(batch, 0), _describe_shapes(batch, None)):
                self._compare(batch, advice=JOIN_PARTS)
            return

        # The calls of several threads could come in another order in each process, so the step compares.
        for x, result in zip(jax.tree.leaves(batch), jax.tree.leaves(placed), strict=True):
            if equal_values.is_whole(x) and x is not result:
                self._prefetched[id(result)] = equal_values.take_sample(x)
                weakref.finalize(result, self._prefetched.pop, id(result), None)

    def check_evaluation(self, batch: PyTree) -> None:
        """Checks a batch that every worker gets whole."""
        if not self._is_needed():
            return
        if self._evaluations.count(batch_layout(batch, 0), _describe_shapes(batch, None)):
            is_global = self._spec.axes.has_global_batches
            self._compare(batch, advice=JOIN_PARTS if is_global else equal_values.SAME_SOURCE)

    def _is_needed(self) -> bool:
        return self._has_peers and not is_tracing() and not coordinator.is_alone()

    def _compare(self, batch: PyTree, *, advice: str) -> None:
        arrays = jax.tree.map(lambda x: self._prefetched.get(id(x), x), batch)
        equal_values.check_close("batch", arrays, advice=advice)


def _describe_shapes(batch: PyTree, worker_axis: int | None) -> str:
    """The shapes as text, without the number of workers whose rows this process has loaded.

    >>> _describe_shapes({"x": np.ones((2, 8, 3))}, 0)
    "the shapes ['x'] [workers, 8, 3]"
    """

    def describe(path: Any, x: Any) -> str:
        sizes = ["workers" if i == worker_axis else str(n) for i, n in enumerate(np.shape(x))]
        return f"{jax.tree_util.keystr(path)} [{', '.join(sizes)}]".strip()

    return f"the shapes {', '.join(describe(*leaf) for leaf in jax.tree.leaves_with_path(batch))}"
