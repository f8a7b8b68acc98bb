"""Cross-site training: several sites train one model, and exchange their updates through a shared folder.

`protocol` decides which sites count in an outer step, without any I/O. `folder` stores what they send, and
`exchange` connects both with the arrays on the devices. `loop` has `jd.Site`, and `jaxdist/run/sites` has the
hook that makes a site of a run.
"""
