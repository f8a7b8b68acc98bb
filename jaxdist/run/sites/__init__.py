"""The part of a run that is specific to a site of `jd.Joint`."""
