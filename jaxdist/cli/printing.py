"""The output of commands, and the messages and exit codes of their errors."""

import contextlib
import errno
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import NoReturn

from jaxdist.errors import NoMemory, NoRoom, NotFinite, NothingIntact, Refused, SitesMissing
from jaxdist.processes.lifecycle import exits, protocol, tracebacks
from jaxdist.storage.metric_records import (
    DISTANCE,
    SENT,
    add_worst_prefix,
    format_metric,
    metric_names,
)
from jaxdist.utils import error_texts, terminal


def refuse(message: str) -> NoReturn:
    """Rejects a command line."""
    raise Refused(f"{message}; jaxdist --help shows all commands")


def run_of(run_folder: Path | None, workdir: Path | None, command: str) -> Path:
    """Returns the run folder, given as an argument or as `--workdir`. Exactly one is required."""
    folders = {folder for folder in (run_folder, workdir) if folder is not None}
    if len(folders) != 1:
        refuse(f"expected the folder of one run: run {command}")
    return folders.pop()


def row(name: str, value: object) -> None:
    """Prints a name and a value; control characters are escaped, since the value may come from any file.

    >>> row("test character error rate", 0.25)
    test character error rate 0.25
    """
    terminal.print_line(terminal.printable(f"{name:23} {value}"), sys.stdout)


def print_text(text: str) -> None:
    """Prints the lines of a text, with escaped control characters."""
    for line in text.splitlines():
        terminal.print_line(terminal.printable(line), sys.stdout)


def rows(line: Mapping[str, float]) -> None:
    """Prints the metrics of evaluations, each with that of a worse worker, or else the loss."""
    names = metric_names([line])
    if not names and "loss" in line:
        row("last training loss", format_metric(line["loss"]))
    for name in names:
        row(in_words(name, names), format_metric(line[name]))
        worst = format_metric(line.get(add_worst_prefix(name), line[name]))
        if worst != format_metric(line[name]):
            row("  of the worst worker", worst)
    if line.get(DISTANCE):
        row("consensus distance", f"{line[DISTANCE]:.3e}")
    if SENT in line:
        row("bytes sent per worker", f"{line[SENT]:,.0f}")


def in_words(name: str, names: Iterable[str]) -> str:
    """Spells out the name of a metric. A worker's name after the name of another metric stays as it is.

    >>> in_words("test/log_loss", []), in_words("test/auc_branch_north", ["test/auc"])
    ('test log loss', 'test auc branch_north')
    """
    start = max((other for other in names if name.startswith(f"{other}_")), key=len, default=name)
    words = re.sub("[/_]", " ", start)
    return words if start == name else f"{words} {name[len(start) + 1 :]}"


@contextlib.contextmanager
def memory_explained() -> Iterator[None]:
    """Converts XLA's out-of-memory error to one line that suggests what to change."""
    try:
        yield
    except (RuntimeError, ValueError) as error:  # JAX raises either, see `exits.is_runtime_failure`
        if not error_texts.search(error_texts.OUT_OF_MEMORY, error):
            raise
        raise NoMemory(
            f"out of device memory: {str(error).splitlines()[0][:200]}; jaxdist inspect CONFIG shows the "
            "memory of a step. Use a smaller batch or jd.execute(accumulate=...), use jax.checkpoint on "
            "layers of the model, or shard each worker over several devices with a mesh axis fsdp "
            "(docs/scale/sharding.md)"
        ) from error


def exit_code(error: BaseException) -> int:
    """The exit code of an expected error; 0 for all others.

    For `protocol.RESTART` the traceback is shown as well, because a host callback may be the cause.
    """
    if isinstance(error, BrokenPipeError) and not terminal.output_is_read():
        return protocol.UNREAD
    if isinstance(error, NotFinite):
        return protocol.NOT_FINITE
    if isinstance(error, SitesMissing):
        return protocol.RESTART
    if isinstance(error, NothingIntact):
        return protocol.NOTHING_INTACT
    if isinstance(error, NoRoom) or getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT):
        return protocol.NO_ROOM
    if isinstance(error, Refused | NoMemory) or _no_backend(error):
        return protocol.REFUSAL
    return protocol.RESTART if exits.is_runtime_failure(error) else 0


def tracebacks_kept(
    folder: Path, now: Callable[[], tuple[str, int]] = lambda: ("", 0)
) -> contextlib.AbstractContextManager[None]:
    """Saves the traceback of an unexpected error in the run's folder."""
    return tracebacks.save_on_error(
        folder, code=exit_code, codes=(*protocol.REFUSED, protocol.UNREAD), now=now
    )


def message(error: BaseException) -> str:
    """The message of an error that has an exit code."""
    if not _no_backend(error):
        return str(error)
    # If a platform is not installed, an assertion without a message fails in JAX.
    text = (
        str(error)
        or f"JAX_PLATFORMS={os.environ.get('JAX_PLATFORMS')}: there is no such backend here"
    )
    return f"{text}; unset JAX_PLATFORMS, or install the extra: tpu, cuda"


def _no_backend(error: BaseException) -> bool:
    if isinstance(error, AssertionError):
        return _raised_in(error).name == "xla_bridge.py"
    return isinstance(error, RuntimeError) and bool(
        error_texts.search(error_texts.NO_BACKEND, error)
    )


def _raised_in(error: BaseException) -> Path:
    frame = error.__traceback__
    while frame and frame.tb_next:
        frame = frame.tb_next
    return Path(frame.tb_frame.f_code.co_filename) if frame else Path()
