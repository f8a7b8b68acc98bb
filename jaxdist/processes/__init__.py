"""Initialization, barriers and signals of several JAX processes."""

from jaxdist.processes.script import initialize as initialize
