"""Removes damaged lines, and those of steps that a run repeats, from metrics.jsonl."""

import os
import shutil
from pathlib import Path

from jaxdist.storage import appended_files, atomic, paths
from jaxdist.storage.metric_records import (
    BEGIN,
    METRICS,
    damaged_lines,
    parsed,
    read_blocks,
    read_texts,
    spans,
)
from jaxdist.type_aliases import Log


def truncate_metrics(folder: Path, step: int, began: int, *, log: Log, skips: bool = False) -> None:
    """Removes damaged lines and those of steps that will be repeated; reports missing lines.

    A file with damaged lines is first copied to metrics.jsonl.damaged-<n>.

    Args:
      folder: the run's folder.
      step: the step that the run resumes from.
      began: see `Sums`.
      log: shows a message to the user.
      skips: whether the run may have skipped steps, so that missing lines are not reported.

    Raises:
      OSError: the file could not be written.
    """
    file = folder / METRICS
    with paths.explain_os_errors(folder, file.name):
        appended_files.merge(file)

    size = _size_up_to(folder, step, began)
    # If the lines up to the step are intact, only those after it are parsed.
    first = step if size else began
    end, present, again, damaged = size, bytearray(step - first), set(), []
    before = number = first - began
    for number, text in enumerate(read_texts(folder, size), before + 1):
        end += len(text) + 1
        if (line := parsed(text)) is None:
            damaged.append(number)
        elif line["step"] > step:
            again.add(line["step"])
        elif line["step"] > first:
            present[line["step"] - first - 1] = True
    if damaged:
        copy = _copy(file)
        log(f"{damaged_lines(folder, damaged, number)}; the file as it was is kept as {copy.name}")
    or_skipped = ", unless the other sites are ahead" if skips else ""
    if len(again) == 1:
        log(f"step {min(again)} was recorded but not saved: it is repeated{or_skipped}")
    elif again:
        log(
            f"steps {spans(sorted(again))} were recorded but not saved: they are repeated{or_skipped}"
        )
    if (lost := present.count(False)) and not skips:
        steps = (first + 1 + i for i, is_present in enumerate(present) if not is_present)
        log(
            f"{file} lacks {lost} of the steps up to {step}: {spans(steps)}; they are not repeated, "
            "and the totals of bytes and seconds include them"
        )
    if damaged or again or (paths.exists(file) and paths.size(file) != end):
        with paths.explain_os_errors(folder, file.name):
            if size:
                _truncate(file, size)
            else:
                _keep_lines(folder, step)


def _size_up_to(folder: Path, step: int, began: int) -> int:
    """The total size of the lines up to a step if they are all present and intact, and otherwise 0.

    The lines are checked by their first and last characters and not parsed, so that a long run restarts as
    fast as a short one.
    """
    left, size = step - began, 0
    for block in read_blocks(folder) if left else ():
        if block.count(b"\n") > left:
            block = b"\n".join([*block.split(b"\n", left)[:left], b""])
        count = block.count(b"\n")
        begin = block.startswith(BEGIN) + block.count(b"\n" + BEGIN)
        if not block.isascii() or {begin, block.count(b"}\n")} != {count}:
            return 0
        left, size = left - count, size + len(block)
        if not left:
            line = parsed(block[:-1].rpartition(b"\n")[2])
            return size if line and line["step"] == step else 0
    return 0


def _copy(file: Path) -> Path:
    """Copies a file to a new name beside it."""
    number = 1
    while (copy := file.with_name(f"{file.name}.damaged-{number}")).exists():
        number += 1
    with paths.explain_os_errors(file.parent, copy.name):
        if paths.is_remote(file):
            paths.write(copy, paths.read(file))
        else:
            shutil.copyfile(file, copy)
    return copy


def _truncate(file: Path, size: int) -> None:
    if paths.is_remote(file):
        paths.write(file, paths.read(file)[:size])
    else:
        os.truncate(file, size)


def _keep_lines(folder: Path, step: int) -> None:
    """Keeps the intact lines up to a step. Only for object storage are they all held in memory."""
    lines = ((text, parsed(text)) for text in read_texts(folder))
    kept = (text + b"\n" for text, line in lines if line and line["step"] <= step)
    if paths.is_remote(folder):
        paths.write(folder / METRICS, b"".join(kept))
    else:
        with atomic.replacing(folder / METRICS) as handle:
            handle.writelines(kept)
