"""Keeps the initial model of a `jd.Site`, which is its outer state until the sites have a snapshot.

The checkpoints of a user's loop lack the outer state. Without this copy, a training could not resume if all
its sites were killed in their first rounds. Only the first site without a private folder uploads one.
"""

from pathlib import Path

from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.processes.context import RunContext
from jaxdist.processes.first_process import on_first_process
from jaxdist.sites.folder import messages, rounds
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.protocol.records import Header
from jaxdist.storage import paths
from jaxdist.type_aliases import PyTree

OWNER = "initial/owner"  # It holds the number of the site that uploads its copy.


class InitialModel:
    """The copy of one site, in its private folder or in the shared one. All processes use it together."""

    def __init__(
        self, shared: Shared, site: int, workdir: Path | None, context: RunContext
    ) -> None:
        self._shared = shared
        self._site = site
        self._context = context
        self._folder = f"initial/{site}"
        self._store = shared if workdir is None else Shared(workdir, shared.key, shared.training)

    def write(self, arrays: PyTree) -> None:
        """Stores the arrays, unless the training is past its first rounds."""
        if self._find_oldest_round() <= 1 and on_first_process(
            self._context.heartbeat, self._claim
        ):
            self._remove_arrays()
            prepared = messages.prepare(arrays, Header())
            messages.write(
                self._store,
                self._folder,
                0,
                prepared,
                assert_lock_held=self._context.assert_lock_held,
            )

    def read(self, like: PyTree) -> PyTree | None:
        """The arrays; None if the site has to start from a snapshot."""
        oldest = self._find_oldest_round()
        if oldest > 1:
            return None
        try:
            folder = on_first_process(self._context.heartbeat, self._find_copy)
            return messages.read(self._store, folder, 0, like)[0]
        except Refused as error:
            if oldest:
                return None
            raise Refused(
                f"the training in {self._shared.root} has no round yet, and this site lacks the initial "
                f"model ({error}): give site.join the initial model and step=0"
            ) from None

    def remove(self) -> None:
        """Removes the copy of this site, if it has one."""
        self._remove_arrays()
        if coordinator.is_first() and self._store.read_json(OWNER) == self._site:
            paths.unlink(self._store.path(OWNER), missing_ok=True)

    def _claim(self) -> bool:
        """Whether this site has to store a copy."""
        if self._store is not self._shared:
            return True
        self._shared.create_json(OWNER, self._site)
        return self._shared.read_json(OWNER) == self._site

    def _find_copy(self) -> str:
        owner = self._store.read_json(OWNER)
        return self._folder if owner is None else f"initial/{owner}"

    def _remove_arrays(self) -> None:
        if coordinator.is_first():
            messages.prune(self._store, self._folder, 1, assert_lock_held=lambda: None)

    def _find_oldest_round(self) -> int:
        return on_first_process(
            self._context.heartbeat, lambda: min(rounds.list_decided(self._shared), default=0)
        )
