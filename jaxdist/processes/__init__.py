"""Starts, connects, watches and restarts the JAX processes of a run."""

from typing import TYPE_CHECKING

from jaxdist.utils import lazy_names

if TYPE_CHECKING:
    from jaxdist.processes.script import initialize as initialize
    from jaxdist.processes.script import print_once as print_once
else:
    __getattr__, __dir__, __all__ = lazy_names.attach(__name__, __file__)
