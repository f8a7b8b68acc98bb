"""The entry points of training, which put a run together: from a config, and from a script."""
