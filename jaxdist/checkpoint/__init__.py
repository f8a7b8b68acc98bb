"""Checkpoints: written atomically, verified before they are restored."""

from jaxdist.checkpoint.checkpoint import Restored, restore, save
from jaxdist.checkpoint.retention import Keep
from jaxdist.checkpoint.step_folders import latest, steps
from jaxdist.errors import NothingIntact

__all__ = ["Keep", "NothingIntact", "Restored", "latest", "restore", "save", "steps"]
