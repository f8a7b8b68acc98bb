"""Keeps track of the base model to which a LoRA adapter belongs, so that no update is applied twice."""

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist.errors import Refused
from jaxdist.models.pretrained import hub, peft
from jaxdist.storage import paths


def about(name: str | None, frozen_dtype: Any) -> dict[str, str]:
    """What an export must know of the frozen model, for `Task.metadata`."""
    metadata = {} if frozen_dtype is None else {"frozen_dtype": np.dtype(frozen_dtype).name}
    if not name:
        return metadata
    # `load_pretrained` has merged that adapter, so no stored model has the frozen weights.
    merged = hub.local_folder(str(name), peft.CONFIG)
    metadata["merged_adapter" if merged else "base_model"] = str(name)
    base = _named_by(merged) if merged else str(name)
    if folder := base and hub.local_folder(base):
        metadata["base_folder_digest"] = _digest(folder)
    return metadata


def check_target(metadata: Mapping[str, Any], folder: Path) -> None:
    """Rejects the folder of a run's base model as the place for its merged model."""
    if paths.is_remote(folder) or not (folder / hub.CONFIG).exists():
        return
    name, place = metadata.get("base_model"), folder.resolve()
    if _digest(place) == metadata.get("base_folder_digest") or (
        name and hub.local_folder(name) == place
    ):
        raise Refused(
            f"{folder} has the base model of this run, which its adapters need unchanged: expected another "
            f"folder, such as {place.name}-tuned"
        )


def name_of(name: str, given: Path, adapter: Path | None, *, folder: Path) -> str | None:
    """The name of the stored model that has the loaded weights, if any. An adapter must name the same.

    Args:
      name: the argument of `load_pretrained`.
      given: its folder, which may have an adapter.
      adapter: the folder of the adapter that is not merged.
      folder: the folder of the weights.
    """
    if adapter and adapter.samefile(given):
        return None if folder == given else _named_by(adapter)
    named = adapter and _named_by(adapter)
    if adapter and named and named != name and hub.local_folder(named) != given.resolve():
        raise Refused(
            f"the adapter in {adapter} was trained on {named}, but is applied to {name}, for which its "
            f"update is wrong or already merged in: load {named}; if {name} is a copy of it, write "
            f'"{peft.BASE}": "{name}" in {adapter / peft.CONFIG}'
        )
    return None if (given / peft.CONFIG).exists() else name


def _named_by(adapter: Path) -> str | None:
    return hub.read_json(adapter / peft.CONFIG).get(peft.BASE)


def _digest(folder: Path) -> str:
    """Identifies a folder from any working directory, without revealing its path in a published model."""
    return hashlib.sha256(bytes(folder)).hexdigest()[:16]
