"""Decides whether two runs, processes or sites compute the same experiment."""
