"""Before the first step, all processes compare versions, config and data, and stop on a mismatch."""

import hashlib
import json
import os
import sys
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from jaxdist.data.process_local import ProcessLocal
from jaxdist.errors import Refused
from jaxdist.jaxprs import digests
from jaxdist.processes import coordinator
from jaxdist.processes.lifecycle import protocol
from jaxdist.run.batch_loading import accepts_keyword
from jaxdist.run.experiment import intervals
from jaxdist.run.record import config_dependencies, run_folder
from jaxdist.utils.policies import differences
from jaxdist.utils.text_tables import aligned

Facts = dict[str, Any]


def compare_processes(
    name: str, facts: Callable[[], Facts], *, seconds: float = coordinator.TIMEOUT_SECONDS
) -> None:
    """Compares facts with all other processes; does nothing in a single process.

    Args:
      name: identifies the comparison.
      facts: `facts()` returns a dict, which must be JSON.
      seconds: how long to wait for the other processes.

    Raises:
      Refused: the facts differ, or a process did not answer. Each process prints the table of differences.
    """
    mine, count = coordinator.rank_and_size()
    if count == 1:
        return
    answers = coordinator.all_gather_json(f"handshake {name}", facts(), seconds=seconds)
    each = (differences("processes", answers[mine], x) for x in answers if x is not None)
    differing = {name for names in each for name in names}
    rows = [*{name: None for x in answers for name in x or () if name in differing}]
    lost = [i for i, facts in enumerate(answers) if facts is None]
    if not rows and not lost:
        return
    print(table(answers, rows), file=sys.stderr, flush=True)
    if lost:
        raise Refused(
            f"process {', '.join(map(str, lost))} of {len(answers)} did not answer in {seconds:.0f} s: start "
            "the same command once for each process (on TPU VMs: --worker=all)"
        )
    raise Refused(
        f"process {mine}: the processes differ in {', '.join(rows)} (table above): start all of them "
        "from the same files, with the same command"
    )


def table(answers: list[Facts | None], rows: list[str]) -> str:
    """A table of the differing facts, one row per process."""
    lines = [["", *rows]]
    for process, facts in enumerate(answers):
        words = (
            ["missing"] * len(rows) if facts is None else [str(facts.get(name)) for name in rows]
        )
        lines.append([f"process {process}", *words])
    return aligned(lines)


def facts_of_process() -> Facts:
    """The facts that can be compared before a config is read: the number of processes, and versions."""
    versions = run_folder.versions()
    # Lets a test simulate a process with other versions.
    if os.environ.get(protocol.TEST_FAULTS) == "1":
        versions |= json.loads(os.environ.get(protocol.TEST_VERSIONS, "{}"))
    return {"processes": coordinator.rank_and_size()[1], **versions}


def facts_of_run(config: Any) -> Facts:
    """The facts of a `config_file.Config` that must be equal in all processes."""
    made, modules = config.experiment, config.modules
    # The files that the config reads may then be private data, which differ between processes.
    if isinstance(made.task.stream, ProcessLocal):
        modules = {
            name: x
            for name, x in modules.items()
            if not name.startswith(config_dependencies.BESIDE)
        }
    return {
        "config": _short(config.source.encode()),
        "modules": json.dumps(modules, sort_keys=True),
        "keywords": json.dumps(config.keywords, sort_keys=True, default=str),
        "method": made.algorithm.name,
        "steps": made.steps,
        **intervals(made),
        "data": data_fingerprint(made.task.stream),
        "devices": jax.local_device_count(),
    }


def data_fingerprint(stream: Any) -> str:
    """A short hash of the first batch, without the rows that another process need not read.

    The rows of one worker show whether the processes have the same data. If each process has its own data,
    only names, dtypes and shapes are compared.
    """
    batch = read_first_batch(stream)
    if isinstance(stream, ProcessLocal):
        batch = jax.tree.map(lambda x: np.zeros((0, *x.shape[1:]), x.dtype), batch)
    return fingerprint(batch)


def read_first_batch(stream: Any) -> Any:
    """The first batch, with as few workers as the stream can load."""
    if isinstance(stream, ProcessLocal):
        return stream.stream.batch(0)
    return stream.batch(0, workers=[0]) if accepts_keyword(stream, "workers") else stream.batch(0)


def is_hash_of_whole_batch(digest: Any, stream: Any) -> bool:
    """Whether a recorded hash is that of all rows of the first batch, as of a stream without `workers=`."""
    return not isinstance(stream, ProcessLocal) and digest == fingerprint(stream.batch(0))


def fingerprint(batch: Any) -> str:
    """A short hash of the names, dtypes, shapes and values of a batch.

    >>> fingerprint({"x": np.zeros(3)}) == fingerprint({"x": np.zeros(3)})
    True
    >>> fingerprint({"x": np.zeros(3)}) == fingerprint({"x": np.zeros((3, 1))})
    False
    """
    paths, _ = jax.tree_util.tree_flatten_with_path(batch)
    parts = [
        f"{jax.tree_util.keystr(path)} {x.dtype} {x.shape}".encode() + x.tobytes()
        for path, x in ((path, digests.to_numpy(leaf)) for path, leaf in paths)
    ]
    return _short(b"".join(parts))


def _short(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:12]
