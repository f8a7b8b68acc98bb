"""Compiles and runs the evaluations of an experiment."""
