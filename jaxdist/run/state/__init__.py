"""Saves the state of a run, and restores it to resume, evaluate, export or start another run."""
