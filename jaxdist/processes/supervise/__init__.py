"""Starts, watches and restarts the processes of a run; never imports JAX."""
