"""Compares the checkpoint that `--init-from` names with the one from which a run has started."""

from pathlib import Path
from typing import Any, Literal

from jaxdist.errors import Refused
from jaxdist.run.identity.difference import Difference, Kind
from jaxdist.run.state.best_checkpoint import resolve_step
from jaxdist.storage import manifest, paths
from jaxdist.storage.run_files import CHECKPOINTS
from jaxdist.storage.stored_run import StoredRun

SOURCE_CHECKPOINT = "init_from_checkpoint"  # The field of a record.


def identify_checkpoint(folder: Path, step: int | Literal["best"] | None) -> dict[str, Any] | None:
    """The step and the digest of a checkpoint, and how it was requested; None if it does not exist."""
    try:
        number = resolve_step(folder, step)
        if number is None:
            number = StoredRun.observe(folder).saved_step
    except Refused, FileNotFoundError, NotADirectoryError:
        return None
    digest = manifest.read_digest(folder / CHECKPOINTS / str(number))
    if not digest:
        return None
    return {"step": number, "digest": digest, "requested": step}


def compare_source(
    stored: StoredRun, folder: Path, step: int | str | None, checkpoint: dict[str, Any] | None
) -> list[Difference]:
    """One difference if a run has not started from this checkpoint of that folder, and otherwise none."""
    recorded = stored.record.get(SOURCE_CHECKPOINT)
    advice = "leave --init-from out"
    if not stored.init_from:
        origin = "from scratch"
    elif recorded and checkpoint:
        if recorded["digest"] == checkpoint["digest"]:
            return []
        origin = f"from step {recorded['step']} of {stored.init_from}"
        if _is_same_folder(stored.init_from, folder):
            digest = manifest.read_digest(folder / CHECKPOINTS / str(recorded["step"]))
            if digest and digest != recorded["digest"]:
                origin += ", which has been trained again since"
            elif recorded["step"] < checkpoint["step"] and recorded.get("requested") == step:
                origin += ", which has trained further since"
                advice = f"keep the run with --init-from-step {recorded['step']}"
    elif recorded and step != recorded["step"] and StoredRun.observe(folder).saved_step:
        # The source exists, but lacks the step that is named now.
        origin = f"from step {recorded['step']} of {stored.init_from}"
    elif _is_same_folder(stored.init_from, folder):
        # The source may have been removed, and release 0.5.0 recorded only its folder.
        return []
    elif not recorded and not paths.exists(paths.folder(stored.init_from)):
        return []  # Without a digest, a renamed source looks like another one.
    else:
        origin = f"from {stored.init_from}"

    description = (
        f"this --init-from has no effect, because the run in {stored.folder} has started {origin}: choose "
        f"another folder, write --resume overwrite, or {advice}"
    )
    return [Difference("init_from", Kind.SOURCE, description)]


def _is_same_folder(recorded_name: str, folder: Path) -> bool:
    recorded = paths.folder(recorded_name)
    if paths.exists(recorded):
        return recorded.resolve() == folder.resolve()
    return recorded.name == folder.name  # Both runs may have moved.
