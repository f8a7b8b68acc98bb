"""Finds a process's working directory, and its user's home, state and cache folders."""

import os
import tempfile
from pathlib import Path

from jaxdist.errors import Refused


def expand_home(text: str) -> Path:
    """Expands `~` to the home folder, which a shell does not do in `--workdir=~/runs`.

    A folder that is really named `~` is found, too.

    Raises:
      Refused: this user has no home folder.

    >>> expand_home("~/runs") == Path.home() / "runs", expand_home("runs/~a")
    (True, PosixPath('runs/~a'))
    """
    path = text if os.path.exists(text) else os.path.expanduser(text)
    if path.partition("/")[0] == "~" and not os.path.exists(path):
        raise Refused(f"{text}: this user has no home folder: set HOME, or write a path without ~")
    return Path(path)


def check_current() -> None:
    """Rejects a current folder that was removed, as by another shell."""
    try:
        os.getcwd()
    except FileNotFoundError:
        raise Refused("the current folder was removed: change to another one with cd") from None


def state_folder() -> Path | None:
    """The folder for the state of jaxdist; None if this user has no home folder."""
    return _find_xdg_folder("XDG_STATE_HOME", "~/.local/state")


def cache_folder() -> Path | None:
    """The folder for caches; None if this user has no home folder."""
    return _find_xdg_folder("XDG_CACHE_HOME", "~/.cache")


def cache_or_temporary_folder() -> Path:
    """The folder for caches, or a temporary one if this user has no home folder."""
    return cache_folder() or Path(tempfile.gettempdir(), "jaxdist")


def _find_xdg_folder(variable: str, default: str) -> Path | None:
    """The jaxdist folder below an XDG base directory.

    A relative path in the variable is ignored, as the XDG specification demands.
    """
    for candidate in (os.environ.get(variable, ""), default):
        base_folder = os.path.expanduser(candidate)
        if os.path.isabs(base_folder):
            return Path(base_folder, "jaxdist")
    return None
