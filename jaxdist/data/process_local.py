"""A stream from data that only this process has."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import jax

from jaxdist.data.global_streams import has_global_batches
from jaxdist.errors import Refused
from jaxdist.storage.file_versions import FileVersion
from jaxdist.utils.arguments import check_count


@dataclass(frozen=True, eq=False)
class ProcessLocal:
    """Lets each process train its workers on data that no other process can read, as in a hospital.

    The batches of all processes need the same names, shapes and dtypes. A run resumes with the same number of
    processes.

    Args:
      stream: the stream for the workers of this process, for example a `jd.data.Stream` of its own files.
      workers: the number of workers of all processes.

    Example:
      >>> import numpy as np, jaxdist as jd
      >>> mine = jd.data.Stream(np.arange(6), [np.arange(3), np.arange(3, 6)], batch_size=3, seed=0)
      >>> stream = ProcessLocal(mine, workers=8)  # of four processes, with two workers each
      >>> np.sort(stream.batch(0, workers=[4, 5])).tolist()
      [[0, 1, 2], [3, 4, 5]]
    """

    stream: Any
    workers: int = field(kw_only=True)

    def __post_init__(self) -> None:
        object.__setattr__(self, "workers", check_count("workers", self.workers))
        if has_global_batches(self.stream):
            raise Refused(
                "ProcessLocal got a stream of global batches: expected one for the workers of this process; "
                "write jd.data.Stream(examples, shards, ...), or workers=N in the call of the adapter"
            )

    @property
    def has_state(self) -> bool:
        """Whether the stream has a state for checkpoints, as those of `jd.data.from_grain` may."""
        return getattr(self.stream, "has_state", False)

    @property
    def file_versions(self) -> Sequence[FileVersion]:
        """Those of the files that the stream of this process reads, if it tells them."""
        return getattr(self.stream, "file_versions", ())

    def get_state(self, step: int) -> dict[str, Any]:
        """The state of this process's stream, under names that no other process has."""
        return {
            f"{jax.process_index()}/{name}": x for name, x in self.stream.get_state(step).items()
        }

    def set_state(self, state: Mapping[str, Any]) -> None:
        """Takes this process's part of the states of all processes."""
        mine = f"{jax.process_index()}/"
        self.stream.set_state(
            {k.removeprefix(mine): x for k, x in state.items() if k.startswith(mine)}
        )

    def batch(self, step: int, *, workers: Any = None) -> Any:
        """The batch of a step for this process's workers, which `workers` names in order (None: all)."""
        count = self.workers if workers is None else len(workers)
        if count != self.stream.workers:
            raise Refused(
                f"this process has {count} of {self.workers} workers, and its stream is for "
                f"{self.stream.workers}: expected as many; write split.iid(labels, {count}, seed=0)"
            )
        return self.stream.batch(step)
