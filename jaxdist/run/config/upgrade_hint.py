"""Points to the changelog if the config of a run that an earlier release has stored fails."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from jaxdist.errors import Refused
from jaxdist.storage.stored_run import StoredRun
from jaxdist.utils import package_versions


@contextlib.contextmanager
def point_to_changelog(folder: Path) -> Iterator[None]:
    """A context for reading the config of the run in a folder, if there is one."""
    try:
        yield
    except Exception as error:
        present = package_versions.environment_versions()["jaxdist"]
        stored = StoredRun.observe(folder).record.get("versions", {}).get("jaxdist", present)
        if stored == present:
            raise
        hint = (
            f"jaxdist {stored} has stored this run, and CHANGELOG.md says how to update its config"
        )
        if isinstance(error, Refused):
            error.args = (f"{error}; {hint}",)
        else:
            error.add_note(hint)
        raise
