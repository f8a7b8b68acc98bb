"""One-dimensional signals."""
