"""`jd.Site`, which makes a site of a training loop that does not use `jd.train`."""
