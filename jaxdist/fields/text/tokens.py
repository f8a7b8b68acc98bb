"""The tokens of texts that may be larger than memory, packed one document after another and kept on disk."""

import hashlib
import itertools
import json
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist.errors import Refused
from jaxdist.fields.text.documents import find, pieces
from jaxdist.storage import home, paths
from jaxdist.storage.array_cache import cached
from jaxdist.type_aliases import StrPath

# The end-of-document tokens of known models.
ENDS = ("<|endoftext|>", "</s>", "<|end_of_text|>", "<eos>", "<|im_end|>", "[SEP]")
PIECES = 64  # the number of pieces that are tokenized in parallel


def load(
    file: StrPath | Sequence[StrPath],
    tokenizer: Any,
    *,
    encoding: str | None = None,
    cache: StrPath | None = None,
    begins: bool = False,
) -> np.ndarray:
    """The tokens of all documents, one after another, each followed by the token that ends a text.

    They are made once, for each tokenizer and until a file changes, and then mapped into memory: a process
    reads only those that it uses. If several processes share the folder, only one tokenizes.

    Args:
      file: see `jaxdist.data.documents`.
      tokenizer: a `tokenizers.Tokenizer`, or a fast tokenizer of transformers.
      encoding: the text encoding; None means that of the byte-order mark, or UTF-8.
      cache: the folder in which the tokens are kept, 2 bytes each if all are below 65,536, else 4;
        None: `~/.cache/jaxdist/tokens`.
      begins: whether each document begins with the tokens that the tokenizer puts before a text.

    Returns:
      uint16 or uint32 [tokens], read-only.

    Raises:
      Refused: a file cannot be read, or `tokenizer` is not a tokenizer.
    """
    files = find(file)
    plain = plain_copy(tokenizer)
    dtype, start = dtype_of(plain), _beginning(plain) if begins else []
    # Earlier releases cached such tokens in two bytes, so their cache must not be reused.
    wider = ["uint32"] if plain.get_vocab_size() <= 1 << 16 and dtype == np.uint32 else []

    def parts() -> Iterator[dict[str, np.ndarray]]:
        for part in _tokenized(files, plain, encoding, start):
            yield {"tokens": part.astype(dtype)}

    about = plain.to_str(), encoding, *start
    return kept(files, parts, about=about, cache=cache, version=wider).get(
        "tokens", np.empty(0, dtype)
    )


def kept(
    files: Sequence[Path],
    parts: Callable[[], Iterator[dict[str, np.ndarray]]],
    *,
    about: Sequence[Any],
    cache: StrPath | None,
    version: Sequence[str] = (),
) -> dict[str, np.ndarray]:
    """Arrays that are made from files once, piece by piece, and then mapped into memory.

    Args:
      files: the arrays are made again when one of them changes.
      parts: `parts()` yields the next pieces of some arrays, by name.
      about: all else that the arrays depend on, as JSON.
      cache: see `load`.
      version: tells these arrays from those that an earlier release has made of the same files.
    """
    names = [os.path.abspath(path) for path in files]
    # The cache of a changed file replaces the old one.
    place = _folder(cache) / f"{files[0].name[:60]}-{_digest(names, *about)}"
    folder = place / _digest([_state(path) for path in files], *version)

    def make() -> dict[str, np.ndarray]:
        for old in place.iterdir() if place.is_dir() else ():
            if old.is_dir():
                shutil.rmtree(old, ignore_errors=True)
        with paths.explain_os_errors(place, "the tokens"), ExitStack() as stack:
            unfinished: dict[str, tuple[Any, np.dtype]] = {}
            for name, x in (piece for part in parts() for piece in part.items()):
                if name not in unfinished:
                    unfinished[name] = stack.enter_context(_unnamed_file(place)), x.dtype
                unfinished[name][0].write(x.tobytes())
            return {name: _mapped(*each) for name, each in unfinished.items()}

    return cached(folder, make)


def _mapped(file: Any, dtype: np.dtype) -> np.ndarray:
    file.flush()
    count = file.tell() // dtype.itemsize
    return np.memmap(file, dtype, "r", shape=count) if count else np.empty(0, dtype)


def dtype_of(tokenizer: Any) -> Any:
    """The smaller of two dtypes that holds every token."""
    # A vocabulary may have gaps, and then fewer tokens than its largest number.
    return np.uint16 if max(tokenizer.get_vocab().values(), default=0) < 1 << 16 else np.uint32


def separators(tokenizer: Any) -> tuple[int, ...]:
    """The tokens that stand between two documents: the one that ends a text, and the one that begins it."""
    plain = plain_copy(tokenizer)
    return tuple({*_beginning(plain), ending(plain)} - {None})


def _beginning(tokenizer: Any) -> list[Any]:
    """The tokens that a tokenizer puts before every text, as that of Llama does."""
    made = tokenizer.encode("a")
    return made.ids[: [*made.special_tokens_mask, 0].index(0)]


def ending(tokenizer: Any) -> int | None:
    """The token that ends a text; None if the vocabulary has none of the usual ones."""
    return next((token for token in map(tokenizer.token_to_id, ENDS) if token is not None), None)


def plain_copy(tokenizer: Any) -> Any:
    """A copy of a tokenizer without the truncation that some models configure."""
    tokenizer = getattr(tokenizer, "backend_tokenizer", tokenizer)
    if not hasattr(tokenizer, "encode_batch_fast"):
        raise Refused(
            f"tokenizer={tokenizer!r}: expected one of the package tokenizers; write "
            'tokenizer=jd.models.load_pretrained("distilbert/distilgpt2").tokenizer'
        )
    copy = type(tokenizer).from_str(tokenizer.to_str())
    copy.no_truncation()
    copy.no_padding()
    return copy


def _tokenized(
    files: Sequence[Path], tokenizer: Any, encoding: str | None, start: list[int]
) -> Iterator[np.ndarray]:
    end, before = ending(tokenizer), start
    read = itertools.chain.from_iterable(pieces(file, encoding=encoding) for file in files)
    while some := [*itertools.islice(read, PIECES)]:
        texts = [piece.text for piece in some]
        for piece, made in zip(
            some, tokenizer.encode_batch_fast(texts, add_special_tokens=False), strict=True
        ):
            yield np.array(before + made.ids + [end] * (piece.ends and end is not None), np.uint32)
            before = start if piece.ends else []


def _folder(cache: StrPath | None) -> Path:
    if cache is not None:
        return home.expanded(os.fspath(cache))
    return (home.cache_folder() or Path(tempfile.gettempdir(), "jaxdist")) / "tokens"


def _unnamed_file(folder: Path) -> Any:
    """An anonymous temporary file, in `folder` if that is writable."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        return tempfile.TemporaryFile(dir=folder)
    except OSError:
        return tempfile.TemporaryFile()


def _state(path: Path) -> list[int]:
    """Values that change when a file does. It is always opened, so that a run's record always lists it."""
    try:
        with path.open("rb") as file:
            about = os.fstat(file.fileno())
    except OSError as error:
        raise Refused(
            f"file={str(path)!r} cannot be read ({error.strerror}): write the path of a text file"
        ) from error
    return [about.st_size, about.st_mtime_ns]


def _digest(*values: Any) -> str:
    return hashlib.sha256(json.dumps(values).encode()).hexdigest()[:16]
