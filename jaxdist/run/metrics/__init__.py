"""Gathers and records the metrics of the steps, and measures their speed."""
