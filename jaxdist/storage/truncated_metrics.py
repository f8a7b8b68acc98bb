"""Removes damaged lines, and those of steps that a run repeats, from metrics.jsonl."""

import itertools
import os
import shutil
from pathlib import Path

from jaxdist.storage import appended_files, atomic, paths
from jaxdist.storage.metric_records import (
    LINE_PREFIX,
    METRICS,
    describe_damaged_lines,
    format_spans,
    parse_record,
    read_blocks,
    read_texts,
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

    # If the lines up to the step are intact, only those after it are parsed.
    intact_bytes = _measure_intact_prefix(folder, step, began)
    checked_step = step if intact_bytes else began

    line_number = checked_step - began
    scanned_bytes = intact_bytes
    # This has a flag for each step after `checked_step`.
    is_recorded = bytearray(step - checked_step)
    repeated_steps = set()
    damaged_numbers = []
    for text in read_texts(folder, intact_bytes):
        line_number += 1
        scanned_bytes += len(text) + 1
        record = parse_record(text)
        if record is None:
            damaged_numbers.append(line_number)
        elif record["step"] > step:
            repeated_steps.add(record["step"])
        elif record["step"] > checked_step:
            is_recorded[record["step"] - checked_step - 1] = True

    if damaged_numbers:
        backup = _back_up_file(file)
        description = describe_damaged_lines(folder, damaged_numbers, line_number)
        log(f"{description}; the file as it was is kept as {backup.name}")
    if repeated_steps:
        log(_describe_repeated_steps(sorted(repeated_steps), skips=skips))
    missing_count = is_recorded.count(False)
    if missing_count and not skips:
        missing_steps = (i for i, flag in enumerate(is_recorded, checked_step + 1) if not flag)
        log(
            f"{file} lacks {missing_count} of the steps up to {step}: {format_spans(missing_steps)}; "
            "they are not repeated, and the totals of bytes and seconds include them"
        )

    # A file that is longer than its scanned lines ends in an incomplete one.
    if (
        damaged_numbers
        or repeated_steps
        or (paths.exists(file) and paths.size(file) != scanned_bytes)
    ):
        with paths.explain_os_errors(folder, file.name):
            if intact_bytes:
                _truncate(file, intact_bytes)
            else:
                _keep_lines(folder, step)


def _describe_repeated_steps(steps: list[int], *, skips: bool) -> str:
    caveat = ", unless the other sites are ahead" if skips else ""
    if len(steps) == 1:
        return f"step {steps[0]} was recorded but not saved: it is repeated{caveat}"
    return f"steps {format_spans(steps)} were recorded but not saved: they are repeated{caveat}"


def _measure_intact_prefix(folder: Path, step: int, began: int) -> int:
    """The total size of the lines up to a step if they are all present and intact, and otherwise 0.

    The lines are checked by their first and last characters and not parsed, so that a long run restarts as
    fast as a short one.
    """
    remaining_lines = step - began
    if not remaining_lines:
        return 0

    size = 0
    for block in read_blocks(folder):
        if block.count(b"\n") > remaining_lines:
            lines = block.split(b"\n", remaining_lines)[:remaining_lines]
            block = b"\n".join([*lines, b""])

        line_count = block.count(b"\n")
        intact_starts = int(block.startswith(LINE_PREFIX)) + block.count(b"\n" + LINE_PREFIX)
        intact_ends = block.count(b"}\n")
        if not block.isascii() or intact_starts != line_count or intact_ends != line_count:
            return 0

        remaining_lines -= line_count
        size += len(block)
        if not remaining_lines:
            last_record = parse_record(block[:-1].rpartition(b"\n")[2])
            return size if last_record and last_record["step"] == step else 0
    return 0


def _back_up_file(file: Path) -> Path:
    """Copies a file to a new name beside it."""
    candidates = (file.with_name(f"{file.name}.damaged-{n}") for n in itertools.count(1))
    copy = next(candidate for candidate in candidates if not candidate.exists())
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
    lines = ((text, parse_record(text)) for text in read_texts(folder))
    intact_lines = (text + b"\n" for text, record in lines if record and record["step"] <= step)
    if paths.is_remote(folder):
        paths.write(folder / METRICS, b"".join(intact_lines))
    else:
        with atomic.replacing(folder / METRICS) as handle:
            handle.writelines(intact_lines)
