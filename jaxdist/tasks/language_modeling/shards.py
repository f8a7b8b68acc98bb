"""Files of tokens, on a disk or in object storage, and the windows in them."""

from collections.abc import Callable, Iterator, Sequence
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.readers.held_out_files import find_test_splits
from jaxdist.errors import Refused
from jaxdist.storage import transfers
from jaxdist.tasks.language_modeling import remote_shards, shard_formats
from jaxdist.tasks.language_modeling.file_split import FileSpans
from jaxdist.tasks.language_modeling.remote_shards import REQUESTS_AT_ONCE, RemoteFile, RemoteTokens
from jaxdist.tasks.language_modeling.row_stream import Arrays, digest_of
from jaxdist.tasks.language_modeling.shard_formats import SAMPLE_BYTES, Layout
from jaxdist.tasks.language_modeling.sources import find
from jaxdist.type_aliases import StrPath

# A resumed run compares up to this many tokens of a source, and beyond that some blocks of each shard.
COMPARED_TOKENS, BLOCKS, BLOCK_TOKENS = 1 << 28, 16, 2048
OPEN_FILES = 128  # every memory map keeps its file open
# In object storage, the checks at the start of a run read only this many files, and blocks of each.
CHECKED_REMOTE_FILES = 4
REMOTE_BLOCKS = 2


class Shard(NamedTuple):
    """Tokens in a file.

    Attributes:
      name: for messages.
      size: the number of tokens.
      tokens: `tokens()` -> all of them, mapped into memory or as `RemoteTokens`.
      kind: the name of the format, for the log.
      checksum: of a file in object storage, or else its URL; empty for others.
      sampled_blocks: how many blocks of it a check may read.
    """

    name: str
    size: int
    tokens: Callable[[], Any]
    kind: str = ""
    checksum: str = ""
    sampled_blocks: int = BLOCKS


def opened(
    files: StrPath | Sequence[StrPath], *, vocabulary: int, is_trained: bool = True
) -> list[Shard]:
    """The shards that a path, a URL, a pattern or several of these name; reads at most the beginning of each.

    For `is_trained`, see `sources.find`.

    Raises:
      Refused: a file is missing, truncated, or holds no tokens of this vocabulary.
    """
    if urls := remote_shards.list_urls(files):
        remote_files = remote_shards.find_files(urls)
        if is_trained:
            test_splits = find_test_splits([str(x.path) for x in remote_files])
            remote_files = [x for x in remote_files if str(x.path) not in test_splits]
        return _open_remote(remote_files, vocabulary)

    @lru_cache(OPEN_FILES)
    def mapped(file: Path, dtype: np.dtype, offset: int, size: int) -> np.ndarray:
        try:
            return np.memmap(file, dtype, "r", offset, size) if size else np.empty(0, dtype)
        except (OSError, ValueError) as error:
            raise Refused(f"{file} has changed since the run began ({error}): restore it") from None

    shards = []
    for file in find(files, option="tokens", is_trained=is_trained).files:
        try:
            with file.open("rb") as handle:
                start = handle.read(SAMPLE_BYTES)
            size_bytes = file.stat().st_size
        except OSError as error:
            raise Refused(
                f"tokens={str(file)!r} cannot be read ({error.strerror}): write the path of a token file"
            ) from error
        layout = _check_start(file, start, size_bytes, vocabulary)
        size = layout.count_tokens(size_bytes)
        tokens = partial(mapped, file, layout.dtype, layout.offset, size)
        shards.append(Shard(str(file), size, tokens, layout.kind))
    return shards


def _open_remote(files: Sequence[RemoteFile], vocabulary: int) -> list[Shard]:
    """If a few files have one layout, the others are taken to have it too, and are checked at first use."""

    @cache
    def read_layout(file: RemoteFile) -> Layout:
        return _check_start(file.path, file.read(0, SAMPLE_BYTES), file.size_bytes, vocabulary)

    def open_tokens(file: RemoteFile, layout: Layout) -> RemoteTokens:
        if read_layout(file) != layout:
            raise Refused(
                f"{file.path} ({read_layout(file).kind}) has another format than {files[0].path} "
                f"({layout.kind}): convert it, or give it a pattern and a weight of its own"
            )
        return RemoteTokens(file, layout)

    checked = [files[i] for i in np.linspace(0, len(files) - 1, CHECKED_REMOTE_FILES, dtype=int)]
    common, *others = {read_layout(file) for file in checked}
    if others:
        transfers.for_each(read_layout, files, at_once=REQUESTS_AT_ONCE)

    shards = []
    for file in files:
        token_bytes = file.size_bytes - common.offset
        is_plausible = token_bytes > 0 and token_bytes % common.dtype.itemsize == 0
        layout = common if is_plausible and not others else read_layout(file)
        shard = Shard(
            name=str(file.path),
            size=layout.count_tokens(file.size_bytes),
            tokens=partial(open_tokens, file, layout),
            kind=layout.kind,
            checksum=file.version.tag or str(file.path),
            sampled_blocks=REMOTE_BLOCKS if file in checked else 0,
        )
        shards.append(shard)
    return shards


def _check_start(file: Path, start: bytes, size_bytes: int, vocabulary: int) -> Layout:
    """Recognizes a file by its first bytes, and checks the tokens among them."""
    layout = shard_formats.read_layout(file, start, size_bytes, vocabulary)
    tokens = np.frombuffer(start, layout.dtype, layout.count_tokens(len(start)), layout.offset)
    _check_vocabulary(tokens, name=f"{file} ({layout.kind})", first=0, vocabulary=vocabulary)
    return layout


class _Run(NamedTuple):
    """Tokens of one shard that are read at once, and for each part of them its place and its destination."""

    shard: Shard
    parts: list[tuple[slice, np.ndarray]]


class Windows:
    """The windows of `context + 1` tokens in some shards; each begins with the last token of the one before.

    A window lies in one shard, unless that would lose a whole shard or a tenth of the tokens. Then the
    windows run through all shards. Tokens are checked when their window is read.

    Attributes:
      size: the number of windows.
      unused: the number of tokens that are in no window.

    Example:
      >>> shards = [Shard("a", 5, lambda: np.arange(5)), Shard("b", 3, lambda: np.arange(3))]
      >>> windows = Windows(shards, context=3, vocabulary=8)
      >>> windows.read(np.arange(windows.size))["tokens"].tolist(), windows.unused
      ([[0, 1, 2, 3], [3, 4, 0, 1]], 1)
    """

    def __init__(self, shards: Sequence[Shard], *, context: int, vocabulary: int) -> None:
        self.shards, self.context, self.vocabulary = shards, context, vocabulary
        self._is_remote = any(shard.checksum for shard in shards)
        sizes = np.array([shard.size for shard in shards], np.int64)
        self.offsets = np.concatenate([[0], np.cumsum(sizes)])
        counts, rests = np.divmod(np.maximum(sizes - 1, 0), context)
        if sizes[counts == 0].any() or 10 * rests.sum() > sizes.sum():
            counts, rests = np.divmod([sizes.sum() - 1], context)
        self.starts = np.concatenate([[0], np.cumsum(counts)])
        self.size, self.unused = int(counts.sum()), int(rests.sum())

    def locate_files(self) -> FileSpans:
        """Where the shards lie if each window follows the one before without a gap."""
        names = [shard.name for shard in self.shards]
        if len(self.starts) != len(self.offsets):
            return FileSpans(names, self.offsets)
        bounds = self.starts * self.context
        return FileSpans(names, bounds + (bounds == bounds[-1]))

    def parts(self, index: int) -> Iterator[tuple[int, slice]]:
        """The numbers of the shards that a window lies in, and its place in each."""
        group = self.starts.searchsorted(index, side="right") - 1
        begin = int(self.offsets[group] + (index - self.starts[group]) * self.context)
        end = begin + self.context + 1
        first, last = self.offsets.searchsorted([begin, end - 1], side="right") - 1
        for number in range(first, last + 1):
            offset = int(self.offsets[number])
            yield number, slice(max(0, begin - offset), end - offset)

    def read(self, indices: np.ndarray) -> Arrays:
        """See `Rows.read`."""
        tokens = np.empty((len(indices), self.context + 1), np.int32)
        runs: list[_Run] = []
        continued_at = None
        for row, index in zip(tokens, indices, strict=True):
            for number, place in self.parts(index):
                if (number, place.start) != continued_at:
                    runs.append(_Run(self.shards[number], []))
                length = min(place.stop, self.shards[number].size) - place.start
                runs[-1].parts.append((place, row[:length]))
                row = row[length:]
                continued_at = number, place.stop - 1

        if self._is_remote:
            transfers.for_each(self._read_run, runs, at_once=REQUESTS_AT_ONCE)
        else:
            for run in runs:
                self._read_run(run)
        return {"tokens": tokens}

    def digest(self) -> str:
        """See `Rows.digest`."""
        if self._is_remote:
            return digest_of([self.offsets, *map(_sample, self.shards)])
        is_small = self.offsets[-1] <= COMPARED_TOKENS
        return digest_of(x.tokens() if is_small else _sample(x) for x in self.shards)

    def _read_run(self, run: _Run) -> None:
        first = run.parts[0][0].start
        tokens = run.shard.tokens()[first : run.parts[-1][0].stop]
        name = f"{run.shard.name} ({run.shard.kind})"
        _check_vocabulary(tokens, name=name, first=first, vocabulary=self.vocabulary)
        for place, destination in run.parts:
            destination[:] = tokens[place.start - first : place.stop - first]


def copies(shards: Sequence[Shard], others: Sequence[Shard]) -> dict[Shard, Shard]:
    """Maps each of the shards that has the same tokens as another one among `others` to that one."""
    sizes = {shard.size for shard in shards} - {0}
    similar: dict[tuple[int, str], list[Shard]] = {}
    for other in others:
        if other.size in sizes:
            for key in _list_keys(other):
                similar.setdefault(key, []).append(other)

    originals = {}
    for shard in shards:
        candidates = (other for key in _list_keys(shard) for other in similar.get(key, ()))
        for other in candidates:
            if other is not shard and _have_equal_samples(shard, other):
                originals[shard] = other
                break
    return originals


def _list_keys(shard: Shard) -> list[tuple[int, str]]:
    """Values of which a copy of a shard shares one."""
    start = digest_of([shard.tokens()[:BLOCK_TOKENS]]) if shard.sampled_blocks else ""
    return [(shard.size, key) for key in (shard.checksum, start) if key]


def _have_equal_samples(shard: Shard, other: Shard) -> bool:
    blocks = min(shard.sampled_blocks, other.sampled_blocks)
    first, second = (_sample(x._replace(sampled_blocks=blocks)) for x in (shard, other))
    return np.array_equal(first, second)


def _sample(shard: Shard) -> np.ndarray:
    if not shard.sampled_blocks:
        return np.zeros(0, np.int32)
    if shard.size <= shard.sampled_blocks * BLOCK_TOKENS:
        return shard.tokens()[:]
    starts = np.linspace(0, shard.size - BLOCK_TOKENS, shard.sampled_blocks).astype(np.int64)
    return np.concatenate([shard.tokens()[x : x + BLOCK_TOKENS] for x in starts])


def has_unfilled_block(shard: Shard) -> bool:
    """Whether one of some blocks, which include the last, has only zeros."""
    sample = _sample(shard)
    blocks = sample[len(sample) % BLOCK_TOKENS :].reshape(-1, BLOCK_TOKENS)
    return not blocks.any(axis=1).all()


def holds_tokens(file: Path) -> bool:
    """Whether a file looks like a shard."""
    try:
        if not file.is_file():  # what is read from a pipe would be missing later
            return False
        with file.open("rb") as handle:
            return shard_formats.starts_like_tokens(file, handle.read(SAMPLE_BYTES))
    except OSError:
        return False


def _check_vocabulary(tokens: np.ndarray, *, name: str, first: int, vocabulary: int) -> None:
    if tokens.size and (int(tokens.max()) >= vocabulary or int(tokens.min()) < 0):
        place = next(i for i, token in enumerate(tokens.tolist()) if not 0 <= token < vocabulary)
        raise Refused(
            f"{name} has the token {tokens[place]} at position {first + place:,}: expected 0 to "
            f"{vocabulary - 1}, the vocabulary of the model; make the file with the model's tokenizer"
        )
