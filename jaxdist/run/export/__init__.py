"""Exports the trained model of a run, and loads it without the code that trained it."""
