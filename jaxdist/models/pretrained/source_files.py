"""What an export carries along from the folder of a pretrained language model, because training leaves it.

jaxdist needs none of it, but other programs do. Without `tokenizer.model`, for example, the converter of
llama.cpp gives all tokens the same score, and words are split differently than in the training.
"""

import base64
import dataclasses
import fnmatch
import hashlib
import json
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxdist import limits
from jaxdist.models.pretrained import hub, tokenizer_settings
from jaxdist.models.source import Source

# Other forms of the vocabulary in tokenizer.json.
VOCABULARY_FILES = (hub.SENTENCEPIECE, hub.VOCABULARY, hub.MERGES)
# These options of config.json would contradict an export with other sizes or another dtype, name a path of
# this machine, or name code that the export lacks.
OUTDATED_OPTIONS = {
    "_name_or_path",
    "auto_map",
    "dtype",
    "layer_types",
    "n_inner",
    "name_or_path",
    "quantization_config",
    "rope_parameters",
    "torch_dtype",
}


def read_source(config: Mapping[str, Any], folders: Sequence[Path], tokenizer: Any) -> Source:
    """Reads what a model's folders have besides its weights and its tokenizer.

    Args:
      config: the content of the model's config.json.
      folders: those of the adapter and of the model, in this order.
      tokenizer: the tokenizer of the first folder that has one, or None.
    """
    licenses = [file for folder in folders for name in hub.LICENSES for file in folder.glob(name)]
    vocabularies = _find_vocabulary_files(folders, tokenizer)
    files = {
        file.name: limits.file_bytes(file, limits.SMALL_FILE_BYTES)
        for file in [*licenses, *vocabularies]
        if file.is_file()
    }
    kept_options = {name: value for name, value in config.items() if name not in OUTDATED_OPTIONS}
    return Source(kept_options, files, _digest_vocabulary(tokenizer) if vocabularies else "")


def _find_vocabulary_files(folders: Sequence[Path], tokenizer: Any) -> list[Path]:
    """The files in the first folder that has some for this tokenizer; an adapter's folder often has none."""
    if tokenizer is None:
        return []
    for index, folder in enumerate(folders):
        files = [folder / name for name in VOCABULARY_FILES if (folder / name).exists()]
        if not files:
            continue
        if not any((earlier / hub.TOKENIZER).exists() for earlier in folders[:index]):
            return files
        other = hub.tokenizer(folder)
        if other is not None and _digest_vocabulary(other) == _digest_vocabulary(tokenizer):
            return files
    return []


def _digest_vocabulary(tokenizer: Any) -> str:
    """Identifies a vocabulary without the tokens that were added to it."""
    vocabulary = tokenizer_settings.plain(tokenizer).get_vocab(with_added_tokens=False)
    return hashlib.sha256(json.dumps(vocabulary, sort_keys=True).encode()).hexdigest()


def complete_config(config: Mapping[str, Any], source: Source | None) -> dict[str, Any]:
    """The config.json of an export, with the options of the source that it does not set itself."""
    if source is None or source.config.get("model_type") != config["model_type"]:
        return dict(config)
    return {**source.config, **config}


def select_files(source: Source | None, tokenizer: Any) -> dict[str, bytes]:
    """The files that still apply: the licenses, and the vocabulary unless the tokenizer has another."""
    if source is None:
        return {}
    files = dict(source.files)
    may_apply = source.vocabulary_digest and tokenizer is not None
    if may_apply and _digest_vocabulary(tokenizer) == source.vocabulary_digest:
        return files
    return {name: content for name, content in files.items() if name not in VOCABULARY_FILES}


def to_json(source: Source) -> dict[str, Any]:
    """Converts a source for the metadata of a run, whose export must not depend on the model's folder."""
    files = {
        name: base64.b64encode(zlib.compress(content)).decode()
        for name, content in source.files.items()
    }
    return dataclasses.asdict(source) | {"files": files}


def from_json(stored: Mapping[str, Any]) -> Source:
    """The inverse of `to_json`. A run may come from a stranger, so names and sizes are checked."""
    files = {}
    for name, text in stored["files"].items():
        is_license = any(fnmatch.fnmatchcase(name, pattern) for pattern in hub.LICENSES)
        if name in VOCABULARY_FILES or (is_license and Path(name).name == name):
            unpacker = zlib.decompressobj()
            content = unpacker.decompress(base64.b64decode(text), limits.SMALL_FILE_BYTES.most + 1)
            limits.check(limits.SMALL_FILE_BYTES, len(content), name)
            files[name] = content
    return Source(stored["config"], files, stored["vocabulary_digest"])
