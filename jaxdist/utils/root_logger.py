"""Keeps Orbax from configuring the root logger, after which `logging.basicConfig` would do nothing."""

import contextlib
import logging
from collections.abc import Iterator


@contextlib.contextmanager
def leave_unconfigured() -> Iterator[None]:
    """Lends Python's default handler to a root logger that has none, for which absl would add its own."""
    with contextlib.ExitStack() as stack:
        if logging.lastResort and not logging.root.handlers:
            logging.root.addHandler(logging.lastResort)
            stack.callback(logging.root.removeHandler, logging.lastResort)
        yield
