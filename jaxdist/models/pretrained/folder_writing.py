"""Replaces the model or the adapter in a folder, on a disk or in object storage.

transformers opens model.safetensors, or else the files of the index. vLLM and SGLang open the files of the
index, or else every *.safetensors. After a kill, both ways lead to the earlier model or to the new one. If
their configs or tokenizers differ, there is a moment without a config, in which no reader opens the folder.
"""

import contextlib
import json
import os
import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.models.pretrained import hub, peft, tokenizer_settings
from jaxdist.models.pretrained.hub import CONFIG, GENERATION, TOKENIZER
from jaxdist.models.pretrained.source_files import VOCABULARY_FILES
from jaxdist.models.pretrained.tensor_files import INDEX, WEIGHTS
from jaxdist.storage import paths, tensor_writing, transfers
from jaxdist.storage.tensor_writing import Tensor
from jaxdist.utils.result_warnings import warn

Tensors = Mapping[str, Tensor]
Texts = Mapping[str, str | bytes]  # the content of the other files, by name
SHARD_BYTES = 5_000_000_000
WEIGHT_FILE = r"model((-new)?-\d+-of-\d+)?\.safetensors(\.jaxdist\.tmp)?"
# `jaxdist export` stores the model once more in one of these, for `jd.load_model`.
COPIES = {"params.safetensors", "params.jaxdist", "new_params.jaxdist"}
OLD_COPY = "jd.load_model still reads the earlier model"


def check_folder(folder: Path, *, is_adapter: bool) -> None:
    """Rejects a folder that would have both a model and an adapter."""
    if paths.exists(folder / (other := CONFIG if is_adapter else peft.CONFIG)):
        raise Refused(
            f"{folder} has {other}, and transformers applies an adapter to the model in the same folder: "
            f"choose another folder, or move the {'model' if is_adapter else 'adapter'} away"
        )


def write_model(folder: Path, tensors: Tensors, texts: Texts, *, shard_bytes: int) -> None:
    """Writes the weights and the other files of a model, after `check_folder`."""
    paths.make(folder)
    present = {file.name for file in paths.children(folder)}
    differs = _differs(folder, texts, present)
    shards = _shards(tensors, shard_bytes)
    # An upload takes long, and the earlier model must keep its config for that time.
    if len(shards) == 1 and not (differs and paths.is_remote(folder)):
        files = {WEIGHTS: tensors}
        _write(folder / WEIGHTS, tensors, outdates=CONFIG if differs else None)
    else:
        files = dict(zip(_unused_names(folder, len(shards)), shards, strict=True))
        if WEIGHTS in present and INDEX not in present:  # hides the new shards from servers
            paths.write(folder / INDEX, _index({WEIGHTS: tensors}))
        for name, shard in files.items():
            _write(folder / name, shard)
        if differs:
            paths.unlink(folder / CONFIG, missing_ok=True)
    stale = {name for name in present - {*files} if re.fullmatch(WEIGHT_FILE, name)}
    remaining = {name for name in {*present, *files} - stale if name.endswith(".safetensors")}
    if remaining != {WEIGHTS} or INDEX in present:
        paths.write(folder / INDEX, _index(files))
    if WEIGHTS in stale:
        paths.unlink(folder / WEIGHTS)
    _write_texts(folder, texts, present, last=CONFIG)
    for name in [*sorted(stale), *([INDEX] if remaining == {WEIGHTS} else [])]:
        paths.unlink(folder / name, missing_ok=True)
    if "model.json" in present and present & COPIES:
        warn(f"{OLD_COPY} from {folder}; jaxdist export replaces that too", stacklevel=3)


def write_adapter(folder: Path, tensors: Tensors, texts: Texts) -> None:
    """Writes the matrices and the other files of an adapter, after `check_folder`."""
    paths.make(folder)
    present = {file.name for file in paths.children(folder)}
    outdates = peft.CONFIG if _differs(folder, texts, present) else None
    _write(folder / peft.WEIGHTS, tensors, outdates=outdates)
    _write_texts(folder, texts, present, last=peft.CONFIG)


def as_text(value: Mapping[str, Any]) -> str:
    """The text of a JSON file."""
    return json.dumps(value, indent=1) + "\n"


def _shards(tensors: Tensors, shard_bytes: int) -> list[Tensors]:
    shards: list[Any] = []
    free = -1
    for name, tensor in tensors.items():
        if tensor.nbytes > free:
            shards.append({})
            free = shard_bytes
        shards[-1][name] = tensor
        free -= tensor.nbytes
    return shards


def _unused_names(folder: Path, count: int) -> list[str]:
    """Names for new shards, which the index of the earlier model does not list."""
    names = [f"model-{i + 1:05}-of-{count:05}.safetensors" for i in range(count)]
    with contextlib.suppress(FileNotFoundError):
        index = paths.read(folder / INDEX)
        if any(name.encode() in index for name in names):
            return [name.replace("model-", "model-new-") for name in names]
    return names


def _index(files: Mapping[str, Tensors]) -> str:
    size = sum(x.nbytes for shard in files.values() for x in shard.values())
    places = {name: file for file, shard in files.items() for name in shard}
    return as_text({"metadata": {"total_size": size}, "weight_map": places})


def _differs(folder: Path, texts: Texts, present: Collection[str]) -> bool:
    """Whether the files in a folder would describe the new weights wrongly."""
    if _outdated(folder, texts, present):
        return True
    for name, text in texts.items():
        content = text.encode() if isinstance(text, str) else text
        if name in present and paths.read(folder / name) != content:
            return True
    return False


def _write(file: Path, tensors: Tensors, *, outdates: str | None = None) -> None:
    """Writes tensors, and removes the file that they outdate just before they appear."""
    with transfers.replacing(file) as handle:
        tensor_writing.write(handle, tensors)
        if outdates:
            handle.flush()
            os.fsync(handle.fileno())
            paths.unlink(file.parent / outdates, missing_ok=True)


def _write_texts(folder: Path, texts: Texts, present: Collection[str], *, last: str) -> None:
    outdated = _outdated(folder, texts, present)
    for name in outdated:
        paths.unlink(folder / name)
    for name in sorted(texts, key=last.__eq__):
        paths.write(folder / name, texts[name])
    if outdated:
        warn(f"removed {', '.join(outdated)} of the earlier model from {folder}", stacklevel=4)
    used = [hub.CUSTOM_GENERATE.partition("/")[0]]
    if TOKENIZER not in texts:
        used += [TOKENIZER, hub.VOCABULARY, hub.SENTENCEPIECE, *tokenizer_settings.FILES]
    if left := [name for name in used if name in present]:
        warn(
            f"{folder} still has {', '.join(left)}, which transformers will use with the new model",
            stacklevel=4,
        )


def _outdated(folder: Path, texts: Texts, present: Collection[str]) -> list[str]:
    """The files of an earlier model that would override the settings of the new one."""
    names = [GENERATION]
    if TOKENIZER in texts:
        names += tokenizer_settings.FILES
    if TOKENIZER in texts and _has_other_tokenizer(folder, texts, present):
        names += VOCABULARY_FILES
    names = [name for name in names if name in present and name not in texts]
    if TOKENIZER in texts and (further := tokenizer_settings.TEMPLATES) in present:
        names += [
            f"{further}/{x.name}" for x in paths.children(folder / further) if x.suffix == ".jinja"
        ]
    return names


def _has_other_tokenizer(folder: Path, texts: Texts, present: Collection[str]) -> bool:
    """Whether the folder has a tokenizer.json that differs. If it has none, the user has put files there."""
    return TOKENIZER in present and paths.read(folder / TOKENIZER).decode() != texts[TOKENIZER]
