"""The share of tokenizing that cannot run in parallel, for each form of data.

It is the CPU time of the main process, divided by that of all processes. Each form is read at two sizes, and
the differences count, so that the time for starting the processes drops out.
"""

import gzip
import json
import os
import random
import resource
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any
from unittest import mock

import numpy as np
import pyarrow as pa
from pyarrow import parquet

import jaxdist as jd
from jaxdist.tasks.language_modeling import (
    chats,
    examples,
    sources,
    special_tokens,
    token_cache,
    tokens,
)

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SMALL, LARGE = 4_500_000, 22_500_000  # characters
TEXT = "".join(topics.values())


def draw_texts(size: int, length: int) -> Iterator[str]:
    """Passages of the Python language reference, with `size` characters in all."""
    generator = random.Random(0)
    for _ in range(size // length):
        start = generator.randrange(len(TEXT) - length)
        yield TEXT[start : start + length]


def write_plain_text(folder: Path, size: int) -> None:
    """One plain text."""
    (folder / "a.txt").write_text("".join(draw_texts(size, 2000)), "utf-8")


def write_small_files(folder: Path, size: int) -> None:
    """Files of 20,000 characters."""
    for number, text in enumerate(draw_texts(size, 20_000)):
        (folder / f"{number}.txt").write_text(text, "utf-8")


def write_lines(folder: Path, size: int) -> None:
    """JSON lines of 200 characters."""
    with (folder / "a.jsonl").open("w") as file:
        file.writelines(json.dumps({"text": text}) + "\n" for text in draw_texts(size, 200))


def write_compressed_lines(folder: Path, size: int) -> None:
    """JSON lines of 2,000 characters, in gzip."""
    with gzip.open(folder / "a.jsonl.gz", "wt", compresslevel=6) as file:
        file.writelines(json.dumps({"text": text}) + "\n" for text in draw_texts(size, 2000))


def write_array(folder: Path, size: int) -> None:
    """A JSON array with texts of 2,000 characters."""
    (folder / "a.json").write_text(json.dumps([{"text": x} for x in draw_texts(size, 2000)]))


def write_parquet(folder: Path, size: int) -> None:
    """Parquet with texts of 2,000 characters."""
    parquet.write_table(pa.table({"text": list(draw_texts(size, 2000))}), folder / "a.parquet")


def write_chats(folder: Path, size: int) -> None:
    """Chats of 1,000 characters."""
    with (folder / "a.jsonl").open("w") as file:
        for text in draw_texts(size, 1000):
            file.write(json.dumps({"prompt": text[:300], "completion": text[300:]}) + "\n")


FORMS = (
    *(write_plain_text, write_small_files, write_lines, write_compressed_lines),
    *(write_array, write_parquet, write_chats),
)


def count_seconds() -> np.ndarray:
    """The CPU seconds so far of this process, and of those that it has started and ended."""
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return np.array([usage.ru_utime + usage.ru_stime for usage in usages])


def time_reading(write: Any, size: int, tokenizer: Any) -> np.ndarray:
    """What the first reading of some data adds to `count_seconds`, without copying the tokenizer.

    The copies take the same time for any data, but vary by as much as the serial part of these sizes takes.
    """
    special = special_tokens.of(tokenizer)
    load_cache = token_cache.load
    resumed = []

    def resume_and_load(*args: Any, **options: Any) -> Any:
        resumed.append(count_seconds())
        return load_cache(*args, **options)

    with tempfile.TemporaryDirectory() as data, tempfile.TemporaryDirectory() as cache:
        write(Path(data), size)
        began = count_seconds()
        reader = examples.Reader(sources.find(data), examples.Options(cache=cache))
        has_chats = reader.holds_chats(prefers_text=False)
        listing = count_seconds() - began
        with mock.patch.object(token_cache, "load", resume_and_load):
            if has_chats:
                chats.load(reader, tokenizer, context=1024, packs=True, holds_out=True)
            else:
                tokens.load(reader, tokenizer, special)
        return listing + count_seconds() - resumed[0]


def main() -> None:
    """Prints the table, or the rows whose writers are named."""
    os.environ["JAXDIST_DATA_PROCESSES"] = "2"  # Both sizes start the same number.
    tokenizer = jd.models.load_pretrained(MODEL, weights=False).tokenizer
    time_reading(write_lines, SMALL, tokenizer)  # It imports the modules of the pool.
    print("| data | CPU seconds for a million characters | serial share |\n|---|--:|--:|")
    for write in FORMS:
        if sys.argv[1:] and write.__name__ not in sys.argv[1:]:
            continue
        small, large = (time_reading(write, size, tokenizer) for size in (SMALL, LARGE))
        serial, parallel = large - small
        seconds = 1e6 * (serial + parallel) / (LARGE - SMALL)
        name = str(write.__doc__).removesuffix(".")
        print(f"| {name} | {seconds:.2f} | {serial / (serial + parallel):.1%} |", flush=True)


if __name__ == "__main__":
    main()
