"""Finds the commit from which this copy of jaxdist was made.

The build hook and the launcher for TPU VMs run this file by its path, so it must not import jaxdist.
"""

import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# A wheel has this file, and so has the copy of a checkout on a TPU VM.
STAMP = "jaxdist/commit.txt"


def find_commit() -> str:
    """The commit, with `-dirty` if files were changed; empty if it is unknown."""
    if (ROOT / STAMP).exists():
        return (ROOT / STAMP).read_text("ascii").strip()
    if not (ROOT / ".git").exists():  # Git would name a repository further up.
        return ""

    command = ["git", "describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"]
    try:
        output = subprocess.check_output(
            command, cwd=ROOT, stderr=subprocess.DEVNULL, text=True, timeout=30
        )
    except OSError, subprocess.SubprocessError:
        return ""
    return output.strip()
