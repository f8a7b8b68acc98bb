"""Downloads of models from Hugging Face, and their tokenizers."""

import errno
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jaxdist import limits
from jaxdist.errors import NoRoom, Refused

CONFIG, TOKENIZER = "config.json", "tokenizer.json"
# The defaults with which transformers generates text. Its special tokens take precedence over those of the
# config.
GENERATION = "generation_config.json"
END = "<|endoftext|>"
VOCABULARY, MERGES = "vocab.json", "merges.txt"
# Where transformers keeps tokens that were added to these two files, by their text.
ADDED = "added_tokens.json"
# transformers can use these two, and jaxdist cannot.
SENTENCEPIECE, CUSTOM_GENERATE = "tokenizer.model", "custom_generate/generate.py"
FILES = ["*.json", "adapter_model.safetensors", "*.jinja", MERGES]
LICENSES = ("LICENSE*", "NOTICE*", "USE_POLICY*")
# Only an export needs these.
SIDE_FILES = [SENTENCEPIECE, *LICENSES]
# Checkpoints of a training, and Mistral's second copy of its weights.
COPIES = ["checkpoint-*/*", "*/*.safetensors", "consolidated*.safetensors"]
LOG_IN = "log in with `hf auth login`, or set HF_TOKEN"
INSTALL = "pip install 'tokenizers<1' huggingface_hub"


def read_json(file: Path) -> dict[str, Any]:
    """The options in one of a model's JSON files."""
    try:
        return {**limits.parsed_json(limits.file_bytes(file, limits.SMALL_FILE_BYTES), file)}
    except Refused:
        raise
    except OSError, ValueError, TypeError:
        raise Refused(
            f"{file} cannot be read: expected a model that save_pretrained has written"
        ) from None


def tokenizer(folder: Path) -> Any:
    """The tokenizer in a folder, in one file or in the two of the first GPT-2; None if it has none."""
    if (folder / TOKENIZER).exists():
        try:
            return tokenizer_of(limits.file_bytes(folder / TOKENIZER).decode())
        except Refused:
            raise
        except Exception as error:  # the package raises no more specific one
            raise Refused(
                f"{folder / TOKENIZER} is damaged ({error!s:.100}): copy or download it again"
            ) from None
    if not all((folder / name).exists() for name in (VOCABULARY, MERGES)):
        return None
    package = _tokenizers()
    made = package.Tokenizer(
        package.models.BPE.from_file(*(str(folder / name) for name in (VOCABULARY, MERGES)))
    )
    made.pre_tokenizer = package.pre_tokenizers.ByteLevel(add_prefix_space=False)
    made.decoder = package.decoders.ByteLevel()
    added = (
        limits.parsed_json((folder / ADDED).read_bytes(), folder / ADDED)
        if (folder / ADDED).exists()
        else {}
    )
    known = [END] if made.token_to_id(END) is not None else []
    made.add_special_tokens([*known, *sorted(added, key=added.__getitem__)])
    for token, number in added.items():
        if made.token_to_id(token) != number:
            raise Refused(
                f"{folder / ADDED} gives {token!r} the number {number}: expected {made.token_to_id(token)}, "
                f"the next one after {VOCABULARY}; write {TOKENIZER} with transformers: "
                "AutoTokenizer.from_pretrained(folder).save_pretrained(folder)"
            )
    return made


def tokenizer_of(text: str) -> Any:
    """The tokenizer that a tokenizer.json describes; its attribute `file_text` keeps that text.

    Raises:
      Refused: the package tokenizers is not installed.
    """
    made = _tokenizers().Tokenizer.from_str(text)
    made.file_text = text
    return made


def _tokenizers() -> Any:
    try:
        import tokenizers
    except ModuleNotFoundError:
        raise Refused(f"{TOKENIZER} needs the package tokenizers: {INSTALL}") from None
    return tokenizers


def local_folder(name: str, file: str = CONFIG) -> Path | None:
    """The absolute folder of a local or downloaded model if it has a file; this needs no network."""
    if Path(name).is_dir():
        return Path(name).resolve() if Path(name, file).exists() else None
    try:
        from huggingface_hub import try_to_load_from_cache

        cached = try_to_load_from_cache(name, file)
    except ModuleNotFoundError, ValueError:  # Nothing was downloaded under this name.
        return None
    return Path(cached).parent.resolve() if isinstance(cached, str) else None


def folder_of(
    name: str,
    *,
    weights: bool = True,
    revision: str | None = None,
    check: Callable[[Path], object] = lambda folder: None,
) -> Path:
    """The folder of a model; one from Hugging Face is downloaded into its cache.

    Args:
      name: a folder, or a name on Hugging Face such as `openai-community/gpt2`.
      weights: whether to download the weights too.
      revision: a branch, tag or commit on Hugging Face.
      check: called with the folder of the small files, so that it can reject a model before its weights come.

    Raises:
      Refused: there is neither a folder nor a model of this name, or no network.
    """
    if Path(name).is_dir():
        return Path(name)
    try:
        folder = _download(name, [*FILES, *SIDE_FILES], revision)
    except Refused:
        # Without a network, a cache that lacks only the side files still has the model.
        folder = _download(name, FILES, revision)
    if not weights:
        return folder
    check(folder)
    return _download(name, [*FILES, "*.safetensors"], revision)


def _download(name: str, files: list[str], revision: str | None) -> Path:
    try:
        import huggingface_hub as hub
    except ModuleNotFoundError:
        raise Refused(
            f"{name} is not a folder, and downloading it needs a package: {INSTALL}"
        ) from None
    try:
        return Path(
            hub.snapshot_download(
                name, allow_patterns=files, ignore_patterns=COPIES, revision=revision
            )
        )
    except hub.errors.HFValidationError:
        reason = "it is neither a folder nor a name like openai-community/gpt2"
    except hub.errors.GatedRepoError:
        reason = f"it is gated: accept its terms at https://huggingface.co/{name}, and {LOG_IN}"
    except hub.errors.RepositoryNotFoundError:
        reason = f"Hugging Face has no model of this name; if it is private, {LOG_IN}"
    except hub.errors.RevisionNotFoundError:
        reason = f"it has no revision {revision}"
    except Exception as error:
        if getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT) or "No space left" in str(
            error
        ):
            raise NoRoom(
                f"cannot load {name}: the disk of {hub.constants.HF_HUB_CACHE} is full; free some space, or "
                "set HF_HUB_CACHE to another folder"
            ) from error
        kind = type(error).__name__
        reason = f"it is no folder here and not in the cache, and Hugging Face cannot be reached ({kind})"
    raise Refused(f"cannot load {name}: {reason}")
