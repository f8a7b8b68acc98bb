"""Configs: reads an experiment from a Python file and a command line."""

import builtins

from jaxdist.utils import patches

# On import, tyro hashes all builtins. At Python's prompt `_` is the last result, such as a tuple of arrays.
if hasattr(builtins, "_"):
    with patches.replaced(builtins, "_", lambda last_result: None):
        import tyro as tyro
