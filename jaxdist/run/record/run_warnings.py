"""Keeps the result warnings of a run in its record, and repeats them in its last lines."""

import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

from jaxdist.processes import coordinator
from jaxdist.run.record import run_folder
from jaxdist.run.record.run_folder import WARNINGS, Record
from jaxdist.utils import result_warnings
from jaxdist.utils.terminal import printable

# A warning for each of a million damaged files must not make the record unreadable.
MAX_WARNINGS = 100
MAX_CHARACTERS = 1000


def read_warnings(record: Record) -> list[str]:
    """The warnings in the record of a run, oldest first."""
    messages = record.get(WARNINGS)
    if not isinstance(messages, list):
        return []
    return [printable(str(message)) for message in messages]


class RunWarnings:
    """Collects the warnings of one start of a run. Only the first process stores them."""

    def __init__(self, folder: Path, messages: Iterable[str] = ()) -> None:
        self._folder = folder
        self._messages: list[str] = []
        self._earlier: list[str] = []
        self._stored_count = 0
        for message in messages:
            self.add(message)

    def add(self, message: str) -> None:
        """Notes a warning. Any thread may call this."""
        message = printable(message)[:MAX_CHARACTERS]
        if message not in self._messages and len(self._messages) < MAX_WARNINGS:
            self._messages.append(message)

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Stores the warnings before and after a block, in which the run has a record."""
        if coordinator.is_first():
            self._earlier = read_warnings(run_folder.read_record(self._folder))
        self.store()
        try:
            yield
        except OSError:
            raise  # The folder may be gone, or belong to another process now.
        except BaseException:
            self.store()
            raise
        self.store()

    def store(self) -> None:
        """Adds the new warnings to the record."""
        new = [message for message in self._messages if message not in self._earlier]
        if len(new) == self._stored_count or not coordinator.is_first():
            return
        messages = [*self._earlier, *new][-MAX_WARNINGS:]
        run_folder.renew(self._folder, run_folder.read_record(self._folder), {WARNINGS: messages})
        self._stored_count = len(new)

    def reissue_earlier(self) -> None:
        """Warns again of what has affected a finished run, because its result is being returned again."""
        for message in self._earlier:
            if message not in self._messages:
                result_warnings.warn(message)

    def format_lines(self) -> list[str]:
        """A line for each warning of this start and of the earlier ones."""
        earlier = [message for message in self._earlier if message not in self._messages]
        return [
            *(f"warning of an earlier start: {message}" for message in earlier),
            *(f"warning: {message}" for message in self._messages),
        ]
