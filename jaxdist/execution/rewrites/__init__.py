"""Rewrites of a traced step where XLA would be slow, or would gather a sharded array."""
