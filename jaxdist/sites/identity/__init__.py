"""Compares the model, the optimizers and the task of a site with those of the others."""
