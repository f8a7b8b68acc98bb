"""Writes the commit into the wheel, for the report of `jaxdist doctor`."""

import runpy
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class CommitHook(BuildHookInterface):
    """Adds the file with the commit, unless the source has it or an editable installation asks Git."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Runs before each build."""
        module = runpy.run_path(f"{self.root}/jaxdist/utils/source_commit.py")
        stamp = module["STAMP"]
        if version == "editable" or Path(self.root, stamp).exists():
            return

        self._folder = tempfile.TemporaryDirectory()  # It is removed with this object.
        file = Path(self._folder.name, "commit.txt")
        file.write_text(module["find_commit"](), "ascii")
        build_data["force_include"][str(file)] = stamp
