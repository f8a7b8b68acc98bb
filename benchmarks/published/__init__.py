"""Repeats published experiments with jaxdist, one source a file; docs/published.md has the results."""
