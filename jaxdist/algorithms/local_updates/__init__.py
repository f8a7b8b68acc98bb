"""Algorithms in which workers take local steps, and average periodically."""
