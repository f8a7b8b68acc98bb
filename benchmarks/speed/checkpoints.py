"""Time and memory of a save and a restore, compared with Orbax alone.

Each measurement has a process of its own, whose program this file is, too.

A table of random numbers is saved to a local disk, and a new process restores it while the files are still in
the page cache. The percentage is the peak of additional memory, relative to the table. The number of rows is
a power of two, or a prime, which cannot be cut into equal chunks.
"""

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp

import jaxdist as jd
from benchmarks.harness.alternating import scaled
from jaxdist.errors import Refused

COLUMNS = 1024


def measure(*, gigabytes: tuple[float, ...] = (0.2, 2.0, 10.0), rounds: int = 3) -> str:
    """Seconds of a save and a restore, and the memory that they need.

    Args:
      gigabytes: sizes of the table; twice as much has to be free on the disk
      rounds: how often each is timed
    """
    lines = [
        "| table | rows | save | save, Orbax alone | restore | restore, Orbax alone |",
        "|---" * 6 + "|",
    ]
    for size in gigabytes:
        even = 2 ** round(np.log2(size * 1e9 / 4 / COLUMNS))
        for rows in (even, _prime_above(even)):
            by = {"jaxdist": [], "orbax": []} if rows == even else {"jaxdist": []}
            for _ in range(rounds):
                for library, times in by.items():
                    with tempfile.TemporaryDirectory() as folder:
                        times.append(
                            [_measured(library, what, rows, folder) for what in ("save", "restore")]
                        )
            cells = [f"{rows * COLUMNS * 4 / 1e9:.1f} GB", f"{rows:,}"]
            for place in (0, 1):
                ours = np.array([each[place] for each in by["jaxdist"]])
                seconds, share = np.median(ours, axis=0)
                cells.append(f"{seconds:.1f} s ({share:.0%})")
                theirs = np.array([each[place] for each in by.get("orbax", [])])
                cells.append(
                    f"{scaled(seconds, theirs[:, 0] / ours[:, 0])} s" if len(theirs) else ""
                )
            lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def _prime_above(number: int) -> int:
    """The first prime above a number."""
    while any(number % x == 0 for x in range(2, int(number**0.5) + 1)):
        number += 1
    return number


def _measured(library: str, what: str, rows: int, folder: str) -> list[float]:
    """The seconds and the peak additional memory, relative to the table, measured in a new process."""
    command = [
        sys.executable,
        "-m",
        "benchmarks.speed.checkpoints",
        library,
        what,
        str(rows),
        folder,
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Refused(f"{what} of {rows:,} rows by {library} failed: {done.stderr.strip()[-200:]}")
    return json.loads(done.stdout.splitlines()[-1])


def _resident(line: str) -> int:
    """`VmRSS`, the bytes of this process, or `VmHWM`, the most that it had since the last look at `VmRSS`."""
    if line == "VmRSS":
        Path("/proc/self/clear_refs").write_text("5")
    status = dict(x.split(":", 1) for x in Path("/proc/self/status").read_text().splitlines())
    return int(status[line].split()[0]) * 1024


def main(library: str, what: str, rows: int, folder: str) -> None:
    """Saves or restores a table, and prints what it took."""
    like = {"table": jax.ShapeDtypeStruct((rows, COLUMNS), np.float32)}
    saves, size = what == "save", rows * COLUMNS * 4

    @jax.jit
    def table(key: jax.Array) -> jax.Array:
        """Different numbers in each row, made without a second table."""
        row = jnp.arange(rows if saves else 1)
        return jax.random.normal(key, (4096, COLUMNS))[row % 4096] * (1 + row)[:, None]

    state = jax.block_until_ready({"table": table(jax.random.key(0))})
    before, began = _resident("VmRSS"), time.monotonic()
    if library == "jaxdist":
        jd.checkpoint.save(folder, 1, state) if saves else jd.checkpoint.restore(folder, like)
    else:
        with ocp.StandardCheckpointer() as checkpointer:
            path = Path(folder) / "orbax"
            checkpointer.save(path, state) if saves else checkpointer.restore(path, like)
    seconds = time.monotonic() - began
    beside = _resident("VmHWM") - before - (0 if saves else size)
    print(json.dumps([seconds, max(0, beside) / size]))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[4])
