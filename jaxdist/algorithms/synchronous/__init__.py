"""Synchronous algorithms: all workers hold the same parameters at every step."""
