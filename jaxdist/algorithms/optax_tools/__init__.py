"""The optax transformations of jaxdist, and the analysis of users' optimizers."""
