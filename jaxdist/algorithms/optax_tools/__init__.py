"""Optax transformations of jaxdist, and the analysis of the optimizers that users bring."""
