"""Repeats published experiments, one source a file; docs/evidence/published.md has the results."""
