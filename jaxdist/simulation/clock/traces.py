"""Clocks from recorded durations, and clocks with pauses, failures or messages added."""

import json
import math
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.errors import Refused
from jaxdist.simulation.clock.base import Clock, check_seconds

# Limited, because a trace becomes a constant of the compiled program.
TRACE_BYTES = 16 * 2**20
TABLES = (".csv", ".tsv", ".parquet", ".ods", ".xls", ".xlsb", ".xlsm", ".xlsx")

Window = tuple[int, float, float]


def recorded(file: str | Path, *, encoding: str | None = None, sheet: str | None = None) -> Clock:
    """Measured durations, read from a file. After the last row the first one follows again.

    Args:
      file: seconds [T, W]; row t holds the durations of gradient t of all workers. A `.json` list of T lists
        of W numbers, a `.npy`, or a table of T rows as any spreadsheet saves it. At most 16 MiB.
      encoding: the encoding of a table, if it cannot be detected, for example `"cp1252"`.
      sheet: the sheet to read from a workbook. None means the only one that ends with numbers.

    Raises:
      Refused: the file does not exist, has another format, is too large or is not a table, or a duration is
        not finite and positive.

    Example:
      >>> import tempfile
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     file = Path(folder) / "seconds.csv"
      ...     _ = file.write_text("1.0,2.0\\n1.5,2.0\\n")
      ...     clock = recorded(file)
      >>> clock
      recorded(seconds.csv, 2 rows of 2 workers)
    """
    path = Path(file)
    # Imported late, because every run imports the clocks, and few need the table readers.
    from jaxdist.simulation.clock.seconds_table import read_seconds

    tables = dict.fromkeys(TABLES, partial(read_seconds, encoding=encoding, sheet=sheet))
    read = {".json": _json, ".npy": _npy, **tables}.get(path.suffix.lower())
    if read is None:
        raise Refused(
            f"{path}: expected a trace in .json, .npy, .csv or .xlsx; write it as one of them"
        )
    if not path.is_file():
        raise Refused(f"{path}: no such file; write the path of a trace of seconds [T, W]")
    size = path.stat().st_size
    if size > TRACE_BYTES:
        raise Refused(
            f"{path} holds {size} bytes: expected at most {TRACE_BYTES}; leave out rows, because the trace "
            "repeats anyway"
        )
    try:
        table = np.asarray(read(path))
    except Refused:
        raise
    except (ValueError, RecursionError, EOFError) as error:
        raise Refused(
            f"{path} is not a table of seconds: {error}; write T rows of W numbers"
        ) from error
    if table.dtype.kind not in "iuf" or table.ndim != 2 or not table.size:
        raise Refused(
            f"{path} holds {table.dtype} of shape {table.shape}: expected numbers [T, W]; "
            "write T rows of W seconds"
        )
    check_seconds(str(path), table, write="1.0 where nothing was measured")
    seconds = np.array(table, np.float64)
    rows, workers = seconds.shape

    def duration(count: jax.Array, start: jax.Array) -> jax.Array:
        return jnp.asarray(seconds, start.dtype)[
            count % rows, jnp.arange(workers, dtype=count.dtype)
        ]

    return Clock(workers, f"recorded({path.name}, {rows} rows of {workers} workers)", duration)


def pauses(clock: Clock, trace: Sequence[Window]) -> Clock:
    """Adds pauses to a clock: a worker stands still for a while and then continues its gradient.

    Args:
      clock: the clock without pauses.
      trace: (worker, begin_seconds, end_seconds) for every pause. Pauses of one worker must not overlap; an
        end of `math.inf` means forever.

    Example:
      >>> import jaxdist as jd
      >>> pauses(jd.clock.constant(2), [(1, 0.5, 3.0)]).start().left.tolist()
      [1.0, 3.5]
    """
    windows = _windows("pauses", clock, trace)

    def seconds(count: jax.Array, start: jax.Array) -> jax.Array:
        work = clock.seconds(count, start)

        def stand(extra: jax.Array, window: tuple[jax.Array, jax.Array]):
            begin, end = window
            hit = (begin < start + work + extra) & (end > start)
            return extra + jnp.where(hit, end - jnp.maximum(begin, start), 0.0), None

        extra, _ = jax.lax.scan(stand, jnp.zeros_like(work), _arrays(windows, work.dtype))
        return work + extra

    return Clock(clock.size, f"pauses({clock.name}, {list(trace)})", seconds)


def failures(clock: Clock, trace: Sequence[Window]) -> Clock:
    """Adds failures to a clock: a worker loses its current gradient and starts it again afterwards.

    Args:
      clock: the clock without failures.
      trace: (worker, begin_seconds, end_seconds) for every failure. Failures of one worker must not overlap;
        an end of `math.inf` means that the worker never comes back.

    Example:
      >>> import jaxdist as jd
      >>> failures(jd.clock.constant(2), [(1, 0.5, 3.0)]).start().left.tolist()
      [1.0, 4.0]
    """
    windows = _windows("failures", clock, trace)

    def seconds(count: jax.Array, start: jax.Array) -> jax.Array:
        work = clock.seconds(count, start)

        def fail(begun: jax.Array, window: tuple[jax.Array, jax.Array]):
            begin, end = window
            hit = (begin < begun + work) & (end > begun)
            return jnp.where(hit, end, begun), None

        begun, _ = jax.lax.scan(fail, start, _arrays(windows, work.dtype))
        return begun - start + work

    return Clock(clock.size, f"failures({clock.name}, {list(trace)})", seconds)


def with_messages(clock: Clock, seconds: float) -> Clock:
    """Adds the time of a worker's messages to each of its gradients.

    For algorithms that take a clock themselves. A push and a pull, for example, take `2 *
    jd.network.message(link, size_bytes)`. Workers do not wait for the messages of others.

    Args:
      clock: the clock without messages.
      seconds: time added to each gradient, above 0.

    Example:
      >>> import jaxdist as jd
      >>> with_messages(jd.clock.constant(2), 0.5).start().left.tolist()
      [1.5, 1.5]
    """
    check_seconds("seconds", seconds, write="seconds=0.1")
    return Clock(
        clock.size,
        f"with_messages({clock.name}, {seconds})",
        lambda count, start: clock.seconds(count, start) + seconds,
    )


def _json(path: Path) -> np.ndarray:
    from jaxdist.storage.text_files import as_text

    return np.asarray(json.loads(as_text(path.read_bytes(), str(path))))


def _npy(path: Path) -> np.ndarray:
    # With mmap, a header that claims more data than the file holds raises an error and allocates nothing.
    return np.load(path, mmap_mode="r", allow_pickle=False)


def _windows(name: str, clock: Clock, trace: Sequence[Window]) -> np.ndarray:
    """Begin and end of every worker's windows in order, [most, 2, W]; missing windows begin at infinity."""
    if not isinstance(clock, Clock):
        raise Refused(
            f"{name} was given {clock!r}: expected a clock; write jd.clock.{name}(clock, trace)"
        )
    write = f"jd.clock.{name}(clock, [(0, 10.0, 20.0)])"
    by_worker: list[list[tuple[float, float]]] = [[] for _ in range(clock.size)]
    for window in trace:
        worker, begin, end = _window(window, clock.size, write)
        by_worker[worker].append((begin, end))
    table = np.full((max(map(len, by_worker), default=0), 2, clock.size), math.inf)
    for worker, windows in enumerate(by_worker):
        before = 0.0
        for k, (begin, end) in enumerate(sorted(windows)):
            if begin < before:
                raise Refused(
                    f"{name}: two windows of worker {worker} overlap at {begin} seconds; write one window "
                    "from the first begin to the last end"
                )
            table[k, :, worker] = begin, end
            before = end
    return table


def _window(window: Any, workers: int, write: str) -> Window:
    try:
        worker, begin, end = window
        if worker in range(workers) and 0 <= begin < end and begin < math.inf:
            return int(worker), float(begin), float(end)
    except TypeError, ValueError:
        pass
    raise Refused(
        f"{window!r}: expected (worker, begin_seconds, end_seconds) with a worker below {workers} and "
        f"0 <= begin < end; write for example {write}"
    )


def _arrays(windows: np.ndarray, dtype: Any) -> tuple[jax.Array, jax.Array]:
    table = jnp.asarray(windows, dtype)
    return table[:, 0], table[:, 1]
