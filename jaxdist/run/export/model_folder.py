"""Writes the files that `jd.load_model` reads in an exported folder."""

import contextlib
import json
import re
from pathlib import Path

from jaxdist.adapter.leaves import format_path
from jaxdist.errors import Refused
from jaxdist.run.export.exported_model import Model
from jaxdist.run.export.model_files import ABOUT, PARAMS, PREDICT, SERVED_PARAMS, read_about
from jaxdist.storage import paths, privacy_statement, tensor_writing, transfers

NEW_PREFIX = "new_"


def check_folder(folder: Path) -> None:
    """Rejects a folder in which an export would replace a file that is not from an earlier export."""
    if _read_prefix(folder) is not None:
        return
    weights = [name for name in (PARAMS, SERVED_PARAMS) if _is_exported(folder / name)]
    unfinished = [*weights, PREDICT] if weights else []
    for name in (ABOUT, PARAMS, SERVED_PARAMS, PREDICT):
        if name not in unfinished and paths.exists(folder / name):
            raise Refused(
                f"{folder / name} belongs to no complete export of jaxdist, and would be replaced; choose "
                "another folder, or move that file away"
            )


def _is_exported(weights: Path) -> bool:
    """Whether a file has the weights of an export, which are written first and have numbers as names."""
    if not paths.exists(weights):
        return False
    with weights.open("rb") as file:
        return re.search(rb'"\d+": ?\{"dtype"', file.read(256)) is not None


def write_model(folder: Path, model: Model, *, is_served: bool = False) -> int:
    """Writes a model into a folder, and returns its size in bytes.

    Args:
      folder: a path or a URL.
      model: the model.
      is_served: whether the folder also has the model for transformers.
    """
    check_dtypes(model)
    # The files of an earlier model stay until model.json names the new ones.
    prefix = NEW_PREFIX if is_served and _read_prefix(folder) == "" else ""
    params_file = prefix + (SERVED_PARAMS if is_served else PARAMS)
    predict_file = prefix + PREDICT

    about = {
        "step": model.step,
        "method": model.method,
        "metadata": model.metadata,
        "parameters": [*model.names],
        "ties": [*model.ties],
        "worker": model.worker if model.worker is None else str(model.worker),
    }
    if model.privacy:
        about["privacy"] = model.privacy
    if is_served:
        about["served"] = True
        about["prefix"] = prefix
    text = json.dumps(about)

    tensors = {str(i): tensor_writing.wrap_array(x) for i, x in enumerate(model.data)}
    with (
        paths.explain_os_errors(folder.parent, folder.name),
        privacy_statement.replace_statement(folder / privacy_statement.FILE, model.privacy),
    ):
        paths.make(folder)
        with transfers.replacing(folder / params_file) as file:
            size = tensor_writing.write(file, tensors)
        paths.write(folder / predict_file, model.program)
        paths.write(folder / ABOUT, text)
        remove_model(folder, but=(ABOUT, params_file, predict_file))
    return size + len(model.program) + len(text)


def remove_model(folder: Path, *, but: tuple[str, ...] = ()) -> None:
    """Removes the files of an earlier export, from which `jd.load_model` would read an outdated model."""
    if _read_prefix(folder) is None:
        return
    present = {file.name for file in paths.children(folder)}
    for name in (
        ABOUT,
        PARAMS,
        SERVED_PARAMS,
        PREDICT,
        NEW_PREFIX + SERVED_PARAMS,
        NEW_PREFIX + PREDICT,
    ):
        if name in present and name not in but:
            paths.unlink(folder / name)


def _read_prefix(folder: Path) -> str | None:
    """The prefix of the files of the export in a folder; None if it has no export."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError, ValueError):
        about = read_about(folder)
        if isinstance(about, dict) and {"step", "method", "parameters"} <= about.keys():
            return about.get("prefix", "")
    return None


def check_dtypes(model: Model) -> None:
    """Rejects a model that a safetensors file cannot hold."""
    for name, x in zip(model.names, model.data, strict=True):
        if str(x.dtype) not in tensor_writing.TYPES.values():
            raise Refused(
                f"the parameter {format_path(name)} is {x.dtype}, which safetensors cannot store; use the "
                f"model with jd.load_model(RUN), or export a program: --to model.stablehlo"
            )
