"""The errors that jaxdist raises on purpose; each has its own exit code, all others keep their traceback."""


class Refused(ValueError):
    """An invalid request. The message names the value, what was expected, and what to write instead.

    jaxdist raises it before it compiles or writes anything, so nothing is lost. A command prints the message
    as one line and exits with code 2. `Refused` is a `ValueError`, so `except ValueError` catches it.

    >>> import jaxdist as jd
    >>> jd.data.split.iid([0, 1, 1], workers=4, seed=0)
    Traceback (most recent call last):
    jaxdist.Refused: workers=4 with 3 examples: expected at least one example for each worker; ...
    """


class NothingIntact(Refused):
    """Checkpoints exist, but none of them is intact."""


class SitesMissing(Refused):
    """A site has waited in vain for others. It has saved, and a new start continues, so it exits with 75."""


class NotFinite(FloatingPointError):
    """A value of a run is NaN or infinite; the message names the step, the worker and the leaf.

    It is also raised if the loss of a run ends far above its start.

    Attributes:
      step: the number of the step, from 1, if one worker is to blame; else None.
      worker: the index of that worker.
    """

    def __init__(self, message: str, *, step: int | None = None, worker: int | None = None) -> None:
        super().__init__(message)
        self.step = step
        self.worker = worker


class NoRoom(OSError):
    """The disk or the object store is full or unavailable, and a file was not written."""


class NoMemory(MemoryError):
    """A device has less memory than a step needs; the message names the remedies."""


Refused.__module__ = "jaxdist"  # so that tracebacks show the public name, jaxdist.Refused
