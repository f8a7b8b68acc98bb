"""Elastic jobs, which continue with the hosts that are available."""
