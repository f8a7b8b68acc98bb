"""Which files here are run, and not imported to look for doctests: some do things when they are imported."""

collect_ignore = ["first_use.py"]
collect_ignore_glob = ["configs/*"]
