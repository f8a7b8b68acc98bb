"""Configs to start from, copied by `jaxdist new`; they use only the public interface."""
