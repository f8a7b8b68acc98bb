"""Measures which share of small planted faults the tests of `.ci/run` catch; `.ci/mutations` starts it."""
