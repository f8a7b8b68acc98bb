"""Keeps the initial model of a `jd.Site`, which is its outer state until the sites have a snapshot.

The checkpoints of a user's loop lack the outer state. Without this copy, a training could not resume if all
its sites were killed in their first rounds.
"""

from pathlib import Path

from jaxdist.errors import Refused
from jaxdist.joint import messages, rounds
from jaxdist.joint.protocol.records import Metadata
from jaxdist.joint.shared_folder import Shared
from jaxdist.processes import coordinator
from jaxdist.run.context import RunContext
from jaxdist.run.joint.input_encoding import on_first_process
from jaxdist.type_aliases import PyTree


class InitialModel:
    """The copy of one site, in its private folder or in the shared one. All processes use it together."""

    def __init__(
        self, shared: Shared, site: int, workdir: Path | None, context: RunContext
    ) -> None:
        self._shared, self._folder, self._context = shared, f"initial/{site}", context
        self._store = Shared(workdir or shared.root, shared.key, shared.training)

    def write(self, arrays: PyTree) -> None:
        """Stores the arrays, unless the training is past its first rounds."""
        if self._oldest_round() <= 1:
            self.remove()
            ready, lock = messages.ready(arrays, Metadata()), self._context.assert_lock_held
            messages.write(self._store, self._folder, 0, ready, assert_lock_held=lock)

    def read(self, like: PyTree) -> PyTree | None:
        """The arrays; None if the site has to start from a snapshot."""
        if (oldest := self._oldest_round()) > 1:
            return None
        try:
            return messages.read(self._store, self._folder, 0, like)[0]
        except Refused as error:
            if oldest:
                return None
            raise Refused(
                f"the training in {self._shared.root} has no round yet, and this site lacks the initial "
                f"model ({error}): give site.join the initial model and step=0"
            ) from None

    def remove(self) -> None:
        """Removes the copy, if there is one."""
        if coordinator.is_first():
            messages.prune(self._store, self._folder, 1, assert_lock_held=lambda: None)

    def _oldest_round(self) -> int:
        return on_first_process(
            self._context.heartbeat, lambda: min(rounds.decided(self._shared), default=0)
        )
