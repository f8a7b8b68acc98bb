"""What a run does as one of several jobs that train one model; `jaxdist.joint` has their folder."""
