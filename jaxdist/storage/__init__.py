"""Crash-safe files in a local folder or in object storage; independent of JAX."""
