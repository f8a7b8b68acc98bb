"""Checkpoints: written atomically, verified before they are restored."""

from jaxdist.checkpoint.checkpoint import Restored as Restored
from jaxdist.checkpoint.checkpoint import restore as restore
from jaxdist.checkpoint.checkpoint import save as save
from jaxdist.checkpoint.retention import Keep as Keep
from jaxdist.checkpoint.step_folders import latest as latest
from jaxdist.checkpoint.step_folders import steps as steps
from jaxdist.errors import NothingIntact as NothingIntact

__all__ = ["Keep", "NothingIntact", "Restored", "latest", "restore", "save", "steps"]
