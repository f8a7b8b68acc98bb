"""Compares jaxdist with hand-written JAX, for `jaxdist doctor --speed` and the benchmarks."""
