"""Reads the state of a stored run, in order to resume it or to start another run from it."""
