"""Trains a run or a site with `jd.DPSGD`, and rejects what is not known to be private."""
