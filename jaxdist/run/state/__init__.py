"""Saves the state of a run in its checkpoints, and finds the best one."""
