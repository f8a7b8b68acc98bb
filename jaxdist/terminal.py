"""Handles a terminal that closes, as with an ssh session: SIGHUP, and output that nobody can read."""

import errno
import io
import os
import select
import signal
import sys
from collections.abc import Callable
from typing import Any, NamedTuple, TextIO, cast

NUMBER = signal.SIGHUP


class Stream(NamedTuple):
    """The methods of a text stream that `print` and rich use; see `io`."""

    write: Callable[[str], int]
    flush: Callable[[], None]
    isatty: Callable[[], bool]
    fileno: Callable[[], int]
    encoding: str


def stops_run() -> bool:
    """Whether SIGHUP stops the run; not under nohup, which ignores the signal."""
    return signal.getsignal(NUMBER) != signal.SIG_IGN


def survived(stream: TextIO) -> TextIO:
    """Wraps a stream so that writing to a closed terminal does not raise; the output is discarded."""

    def unless_gone(do: Callable[..., Any]) -> Callable[..., Any]:
        def done(*given: Any) -> Any:
            try:
                return do(*given)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
            _lead_nowhere(stream)
            return 0

        return done

    encoding = getattr(stream, "encoding", None) or "utf-8"
    write, flush = unless_gone(stream.write), unless_gone(stream.flush)
    return cast(TextIO, Stream(write, flush, stream.isatty, stream.fileno, encoding))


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
