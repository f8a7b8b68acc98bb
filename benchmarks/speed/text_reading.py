"""Time and memory of tokenizing documents and chats, at a usual size and at ten times that size."""

import json
import multiprocessing
import os
import resource
import tempfile
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SENTENCE = "It was the best of times, and the worst of times. "
SIZES = {
    "documents of 200 characters": 10_000,
    "chats of two messages": 4_000,
    "characters in one document": 2_500_000,
    "answers in one chat": 2_000,
}


def exchange(number: int) -> list[dict[str, str]]:
    """A question and its answer."""
    return [{"role": "user", "content": f"{number}?"}, {"role": "assistant", "content": SENTENCE}]


def records(kind: str, size: int) -> Iterator[dict[str, Any]]:
    """The data of a key of `SIZES`."""
    if kind.startswith("documents"):
        yield from ({"text": f"{i} {4 * SENTENCE}"} for i in range(size))
    elif kind.startswith("chats"):
        yield from ({"messages": exchange(i)} for i in range(size))
    elif kind.startswith("characters"):
        yield {"text": SENTENCE * (size // len(SENTENCE))}
    else:
        yield {"messages": [message for i in range(size) for message in exchange(i)]}
        yield {"messages": exchange(0)}


def measured(kind: str, size: int) -> str:
    """A row of the table. Its peak memory is that of this process, which must be a new one."""
    import jaxdist as jd

    model, _, tokenizer, *_ = jd.models.load_pretrained(MODEL, weights=False)
    with tempfile.TemporaryDirectory() as folder:
        with (file := Path(folder, "data.jsonl")).open("w") as handle:
            handle.writelines(json.dumps(x) + "\n" for x in records(kind, size))
        began = sum(os.times()[:4])  # It includes the processes that tokenize.
        jd.tasks.text(1, model=model, tokenizer=tokenizer, file=file, cache=folder)
        seconds = sum(os.times()[:4]) - began
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10
    return f"| {size:,} {kind} | {seconds:.1f} | {peak:,} |"


def main() -> None:
    """Prints a row for each kind and size of data."""
    print("| data | CPU seconds | MiB |\n|---|--:|--:|")
    with ProcessPoolExecutor(
        1, multiprocessing.get_context("spawn"), max_tasks_per_child=1
    ) as pool:
        for kind, size in SIZES.items():
            for factor in (1, 10):
                print(pool.submit(measured, kind, factor * size).result(), flush=True)


if __name__ == "__main__":
    main()
