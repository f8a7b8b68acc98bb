"""The same batch at every step, with all examples: for L-BFGS and other algorithms without minibatches."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from jaxdist.data.served_batches import notes_batches
from jaxdist.data.uneven import deal


@dataclass(frozen=True, eq=False)
class FullBatch:
    """Each worker uses all examples of its shard at every step.

    Smaller shards are padded. The batch has a leaf "weight", and `jnp.mean(batch["weight"] * losses)` is the
    mean over all examples, see `jd.data.deal`. It takes the place of `jd.data.Stream` in a task.

    Args:
      examples: a dict of arrays `[examples, ...]`.
      shards: for each worker an array of indices into the examples, for instance from `split.iid`.

    Raises:
      Refused: see `jd.data.deal`.

    Example:
      >>> stream = FullBatch({"x": np.arange(3.0)}, [np.array([0, 1]), np.array([2])])
      >>> stream.batch(7)["x"].tolist(), stream.batch(7)["weight"].round(2).tolist()
      ([[0.0, 1.0], [2.0, 0.0]], [[1.33, 1.33], [1.33, 0.0]])
    """

    examples: dict[str, Any]
    shards: Sequence[np.ndarray]
    _batch: dict[str, Any] = field(init=False, repr=False)

    def __post_init__(self) -> None:
        # The dataclass is frozen.
        object.__setattr__(self, "_batch", deal(self.examples, self.shards))

    @property
    def workers(self) -> int:
        """The number of workers."""
        return len(self.shards)

    @notes_batches
    def batch(
        self, step: int, *, workers: Sequence[int] | None = None, examples: slice | None = None
    ) -> dict[str, Any]:
        """The batch of a step, which is the same at every step: leaves `[workers, examples, ...]`.

        Args:
          step: ignored.
          workers: the workers whose rows to return. None means all workers.
          examples: which examples of each worker to return. None means all.
        """
        if workers is None and examples is None:
            return self._batch
        rows = [*(range(self.workers) if workers is None else workers)]
        return {name: leaf[rows, examples or slice(None)] for name, leaf in self._batch.items()}
