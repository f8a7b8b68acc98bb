"""Sends metrics to Weights & Biases, with the package wandb."""

import contextlib
import re
import secrets
import sys
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.run.writers.base import (
    Open,
    Run,
    Writer,
    check_installed,
    in_batches,
    load_writer_state,
    store_writer_state,
)
from jaxdist.storage import paths
from jaxdist.type_aliases import MetricsRecord
from jaxdist.utils import terminal

NAME = "wandb"
# The first release whose `wandb sync` joins the offline folders of a run; pyproject.toml requires it.
RELEASE = "0.28.1"
OURS = ("id", "resume", "dir", "config")


def wandb(**init: Any) -> Open:
    """Sends every metrics record to Weights & Biases.

    The id of the wandb run is stored in the run's folder. When the run resumes, the records that the service
    has not received are sent from metrics.jsonl.

    With `WANDB_MODE=offline`, each start of the run writes a new folder in `wandb/`, all with the same id;
    upload them with `wandb sync` of wandb 0.28.1 or newer. If a start was killed, its folder may lack
    records. The next start then writes all of them again, and renames the old folder to
    `killed-offline-run-...`.

    Args:
      **init: arguments of `wandb.init`: `project="digits"`, `entity=`, `name=`, `group=`, `tags=`,
        `settings=`. The writer sets `id`, `resume`, `dir` and `config`.

    Raises:
      Refused: wandb is not installed, or `init` has one of the arguments that the writer sets.
    """
    check_installed("wandb", extra="wandb")
    if taken := [name for name in OURS if name in init]:
        raise Refused(
            f"jd.writers.wandb({taken[0]}={init[taken[0]]!r}): the writer sets {taken[0]} itself, expected "
            'other arguments of wandb.init; write for example project="digits"'
        )
    return lambda run: _written(run, init)


@contextlib.contextmanager
def _written(run: Run, init: dict[str, Any]) -> Iterator[Writer]:
    import wandb

    if line := outdated(metadata.version("wandb")):
        terminal.print_line(f"jaxdist: {line}", sys.stderr)
    before = load_writer_state(run.folder, NAME)
    given = {
        "name": run.folder.name,
        "settings": wandb.Settings(console="off", silent=True),
        **init,
    }
    opened = wandb.init(
        id=before.get("id") or secrets.token_hex(4),
        resume="allow",
        dir=None if paths.is_remote(run.folder) else str(run.folder),
        config=dict(run.keywords),
        **given,
    )
    offline = opened.offline
    if offline:
        _set_aside(run.folder, before.get("open"))
    # The newest step that was received. Online the service knows it. Offline it was stored when the previous
    # start ended normally, because a killed process loses the records that wandb has not written yet.
    after = before.get("step", 0) if offline else opened.step - 1
    facts = {"id": opened.id, "step": max(after, 0)}
    store_writer_state(run.folder, NAME, {**facts, "open": Path(opened.dir).parent.name})

    def send(lines: list[tuple[int, MetricsRecord]]) -> None:
        for step, line in lines:
            opened.log(dict(line), step=step)
        facts["step"] = lines[-1][0]

    failed = 1
    try:
        with in_batches(run, send, after=after) as writer:
            yield writer
        failed = 0
    finally:
        opened.finish(exit_code=failed)
        store_writer_state(run.folder, NAME, facts)


def outdated(installed: str) -> str:
    """A message for the user if an installed release is too old; else empty.

    >>> outdated("0.28.1"), outdated("0.9.2").split(",")[0]
    ('', 'wandb 0.9.2 is installed')
    """
    ours, theirs = ([int(x) for x in re.findall(r"\d+", text)[:3]] for text in (RELEASE, installed))
    if theirs >= ours:
        return ""
    return (
        f"wandb {installed} is installed, whose `wandb sync` keeps only the last start of a run that was "
        f"resumed offline; run pip install 'wandb>={RELEASE}'"
    )


def _set_aside(folder: Path, name: str | None) -> None:
    """Renames the offline folder of a killed start, whose records are written again."""
    if name and (left := folder / "wandb" / name).is_dir():
        left.rename(left.with_name(f"killed-{name}"))
