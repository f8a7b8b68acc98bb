"""Configs: reads an experiment from a Python file and a command line."""
