"""The record of a run: its config, its provenance, and what has changed since it started."""
