"""Tells a start method that the program has set from the default of `multiprocessing`.

Python stores its default as the start method as soon as anything makes a lock, as every progress bar does.
So `compat.mark_default_context` gives that default another identity.
"""

import multiprocessing


def is_chosen() -> bool:
    """Whether the program has set a start method. One from before the import of jaxdist counts as set."""
    name = multiprocessing.get_start_method(allow_none=True)
    return bool(name) and multiprocessing.get_context() is multiprocessing.get_context(name)
