"""Handles a terminal or a pipe that closes, as with an ssh session: SIGHUP, and output that nobody reads."""

import contextlib
import errno
import io
import os
import select
import signal
import sys
from collections.abc import Callable, Collection, Iterator
from typing import Any, TextIO, cast

NUMBER = signal.SIGHUP
CLOSED_TERMINAL = (errno.EIO,)
NO_READER = (*CLOSED_TERMINAL, errno.EPIPE, errno.ECONNRESET)


class _DiscardingStream:
    """A text stream that discards all output after one of some errors, and is otherwise like another."""

    def __init__(self, stream: TextIO, errors: Collection[int]) -> None:
        self._stream = stream
        self._errors = errors

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        return self._call(self._stream.write, text)

    def flush(self) -> None:
        self._call(self._stream.flush)

    def _call(self, method: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return method(*arguments)
        except OSError as error:
            if error.errno not in self._errors:
                raise
        _lead_nowhere(self._stream)
        return 0


def stops_run() -> bool:
    """Whether SIGHUP stops the run; not under nohup, which ignores the signal."""
    return signal.getsignal(NUMBER) != signal.SIG_IGN


def survived(stream: TextIO) -> TextIO:
    """Wraps a stream so that writing to a closed terminal does not raise; the output is discarded."""
    return cast(TextIO, _DiscardingStream(stream, CLOSED_TERMINAL))


@contextlib.contextmanager
def outlive_reader() -> Iterator[None]:
    """A context in which `print`, also that of the user's code, discards output that has lost its reader.

    `ssh HOST COMMAND` gives the command pipes and no terminal. If the connection drops, there is no SIGHUP,
    and the next line of progress would end a training with a BrokenPipeError.
    """
    with _discard_if_unread("stdout"), _discard_if_unread("stderr"):
        yield


@contextlib.contextmanager
def _discard_if_unread(name: str) -> Iterator[None]:
    original = getattr(sys, name)
    # The streams of a notebook have no pipe, and those of an outer context are wrapped already.
    if not isinstance(original, io.TextIOWrapper):
        yield
        return

    wrapped = _DiscardingStream(original, NO_READER)
    setattr(sys, name, wrapped)
    try:
        yield
    finally:
        if getattr(sys, name) is wrapped:
            setattr(sys, name, original)
            wrapped.flush()


def _lead_nowhere(stream: TextIO) -> None:
    """Redirects a stream to /dev/null, so that flushing its buffer at exit does not raise."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, stream.fileno())
    os.close(nowhere)


def output_is_read() -> bool:
    """Whether the standard output still has a reader; after `| head` it has none."""
    output = select.poll()
    output.register(1, 0)  # poll always reports errors, whatever the mask
    return not any(event & select.POLLERR for _, event in output.poll(0))


def flush(stream: TextIO) -> None:
    """Flushes a stream; discards the output if it has no reader."""
    try:
        stream.flush()
    except BrokenPipeError:
        _lead_nowhere(stream)


def printable(text: str) -> str:
    """Escapes all characters that are not printable, so that a text cannot send commands to a terminal.

    >>> print(printable(f"node{chr(27)}[2J-7, grün"))
    node\\x1b[2J-7, grün
    """
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def accept_all_text() -> None:
    """Lets `print` escape what the encoding of the output lacks; Python would raise a UnicodeEncodeError."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


def print_line(line: str, stream: TextIO) -> None:
    """Prints a line; does nothing if the terminal is closed."""
    print(line, file=survived(stream), flush=True)
