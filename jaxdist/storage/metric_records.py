"""Reads the records of metrics.jsonl, skips damaged lines, and keeps totals that survive lost lines."""

import io
import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

from jaxdist.errors import Refused
from jaxdist.storage import appended_files, paths
from jaxdist.type_aliases import Log

METRICS = "metrics.jsonl"
# The fields of every record. All fields are numbers.
ALWAYS = ("step", "loss", "seconds")
SENT = "bytes_sent"  # Every record has this field, unless its value is unknown.
REQUIRED = frozenset(ALWAYS)
NUMBER_TYPES = frozenset((int, float))
DECODER = json.JSONDecoder()
LINE_PREFIX = b'{"step": '  # How every line of the file begins.
BLOCK_BYTES = 1 << 20
# Measurements of the machine's speed: they differ between two equal runs.
MEASURED = (
    "seconds",
    "examples_per_second",
    "tokens_per_second",
    "mfu",
    "outer_seconds",
    "outer_waiting_seconds",
)
SUMS = "sums"  # The key of the totals in a checkpoint's `extra`.
DISTANCE = "consensus_distance"  # It says how far the workers are apart.
EVALUATED = DISTANCE.encode()
WORST = "worst_"  # The prefix of a metric's value for the worst worker.
POOLED = "pooled_"  # The prefix of its value on the examples of several sites.
# The metrics of the first release, with their present names.
FIRST_NAMES = {
    "accuracy": "test/accuracy",
    "worst_accuracy": "test/worst_accuracy",
    "consensus_distance": "consensus_distance",
}
MAX_LISTED_SPANS = 5  # A message lists at most so many damaged lines or missing spans.


class Sums(NamedTuple):
    """The running totals of a run, stored in every checkpoint.

    Attributes:
      began: the step before the first record: 0, or the step of the run that this one was started from.
      bytes_sent: bytes sent by each worker since `began`. None means unknown.
      seconds: wall time since `began`, including earlier starts of the run.
    """

    began: int = 0
    bytes_sent: int | None = 0
    seconds: float = 0.0

    def as_extra(self) -> dict[str, Any]:
        """The totals as `extra` of a checkpoint."""
        return {SUMS: self._asdict()}


NOTHING = Sums()


def read_blocks(folder: Path, start: int = 0) -> Iterator[bytes]:
    """Reads the whole lines of a run's metrics, about a megabyte at a time.

    Args:
      folder: the run's folder.
      start: where to begin, in bytes. A last line without its newline is left out.
    """
    file = folder / METRICS
    try:
        if paths.is_remote(folder) or appended_files.has_parts(file):
            handle = io.BytesIO(appended_files.read(file, start))
        else:
            handle = file.open("rb")
            handle.seek(start)
    except FileNotFoundError:
        return

    with handle:
        partial_line = b""
        while data := handle.read(BLOCK_BYTES):
            lines, newline, partial_line = (partial_line + data).rpartition(b"\n")
            if newline:
                yield lines + newline


def read_texts(folder: Path, start: int = 0) -> Iterator[bytes]:
    """The lines of `read_blocks` one by one, without their newlines."""
    for block in read_blocks(folder, start):
        yield from block[:-1].split(b"\n")


def stream_metrics(
    folder: Path,
    *,
    wanted: Callable[[bytes], bool] = lambda text: True,
    log: Log = lambda line: None,
) -> Iterator[dict[str, Any]]:
    """Yields the intact records of a run's metrics. The file is never in memory as a whole.

    Args:
      folder: the run's folder.
      wanted: `wanted(text)` returns whether to parse a line and to yield it.
      log: called with a message for the user at the end if some lines are damaged.
    """
    line_number = 0
    damaged_numbers = []
    for line_number, text in enumerate(read_texts(folder), 1):
        if not wanted(text):
            continue
        record = parse_record(text)
        if record is None:
            damaged_numbers.append(line_number)
        else:
            yield record

    if damaged_numbers:
        log(describe_damaged_lines(folder, damaged_numbers, line_number))


def read_metrics(folder: Path, *, log: Log = lambda line: None) -> list[dict[str, Any]]:
    """Reads all records into a list, which for a long run takes gigabytes."""
    return [*stream_metrics(folder, log=log)]


def metric_names(records: Iterable[Mapping[str, Any]]) -> list[str]:
    """Lists the names `EVALUATION/METRIC` in some records, in order, without worst-worker metrics.

    >>> metric_names([{"step": 1, "loss": 2.0}, {"test/auc": 0.5, "test/worst_auc": 0.4}])
    ['test/auc']
    """
    names = dict.fromkeys(name for record in records for name in record if "/" in name)
    return [name for name in names if strip_worst_prefix(name) not in names]


def is_evaluated(record: Mapping[str, Any]) -> bool:
    """Whether a record has evaluation metrics. A name with a slash may also come from the loss.

    >>> is_evaluated({"test/auc": 0.5, "consensus_distance": 0.0}), is_evaluated({"head/auc": 0.5})
    (True, False)
    """
    return DISTANCE in record and bool(metric_names([record]))


def may_be_evaluated(text: bytes) -> bool:
    """A quick test on the text of a line, which all records with an evaluation pass."""
    return EVALUATED in text


def strip_worst_prefix(name: str) -> str:
    """The inverse of `add_worst_prefix`; empty if the name is not a worst-worker metric.

    >>> strip_worst_prefix("test/worst_auc"), strip_worst_prefix("test/auc")
    ('test/auc', '')
    >>> add_worst_prefix("test/auc")
    'test/worst_auc'
    """
    evaluation, _, metric = name.partition("/")
    if not metric.startswith(WORST):
        return ""
    return f"{evaluation}/{metric.removeprefix(WORST)}"


def add_worst_prefix(name: str) -> str:
    """The name under which a metric of the worst worker is recorded."""
    evaluation, _, metric = name.partition("/")
    return f"{evaluation}/{WORST}{metric}"


class Target(NamedTuple):
    """A value that a metric has to reach.

    Attributes:
      metric: `EVALUATION/METRIC`, or `loss`.
      value: the value.
      end: whether higher or lower values are better; empty if that is not known yet.
    """

    metric: str
    value: float
    end: str = ""

    def __str__(self) -> str:
        """A phrase: `test/accuracy of at least 0.95`."""
        return f"{self.metric} of at {'least' if self.end == 'higher' else 'most'} {self.value:g}"

    def first_line(self, records: Iterable[Mapping[str, Any]]) -> Mapping[str, Any]:
        """The first record with this value or a better one; empty if there is none.

        >>> lines = [{"step": 10, "test/loss": 2.0}, {"step": 20, "test/loss": 0.5}]
        >>> Target("test/loss", 1.0, "lower").first_line(lines)["step"]
        20
        """
        sign = 1 if self.end == "higher" else -1
        for record in records:
            if sign * record.get(self.metric, math.nan) >= sign * self.value:
                return record
        return {}


def read_target(option: str, text: str, *, example: str = "test/accuracy") -> Target:
    """Reads the value of an option that has the form METRIC=VALUE.

    Raises:
      Refused: the text has another form; the message has the `example` of a metric.

    >>> read_target("--until", "test/accuracy=0.95")
    Target(metric='test/accuracy', value=0.95, end='')
    """
    metric, _, number = text.rpartition("=")
    try:
        value = float(number)
    except ValueError:
        value = math.nan
    if not metric or not math.isfinite(value):
        raise Refused(
            f"{option} {text}: expected a metric and a number; write {option} {example}=0.95"
        )
    return Target(metric, value)


def get_direction(record: Mapping[str, Any], name: str) -> Literal["higher", "lower", ""]:
    """Whether higher or lower values of a metric are better, from a run's record; empty if not recorded.

    >>> record = {"better": {"test": {"auc": "higher"}, "text": "lower"}}
    >>> [get_direction(record, name) for name in ("test/auc", "test/f1", "text/worst_loss", "loss")]
    ['higher', '', 'lower', '']
    """
    evaluation, _, metric = (strip_worst_prefix(name) or name).partition("/")
    directions = record.get("better")
    direction = directions.get(evaluation) if isinstance(directions, Mapping) else None
    if isinstance(direction, Mapping):
        direction = direction.get(metric) or direction.get(metric.removeprefix(POOLED))
    return direction if direction in ("higher", "lower") else ""


def format_metric(value: float) -> str:
    """Formats a metric: four decimals, or scientific notation if it is very small or large.

    >>> [format_metric(x) for x in (0.97784, -3.5, 0.0, 1.5e-5, 1234567.0)]
    ['0.9778', '-3.5000', '0.0000', '1.500e-05', '1.235e+06']
    """
    is_moderate = value == 0 or 1e-3 <= abs(value) < 1e5
    return format(value, ".4f" if is_moderate else ".3e")


def read_sums(extra: dict[str, Any], folder: Path, step: int) -> Sums:
    """The totals stored in a checkpoint.

    Args:
      extra: the `extra` of the checkpoint. Checkpoints of older versions, and those saved by hand, have no
        totals, which are then taken from the newest record up to the checkpoint's step.
      folder: the run's folder.
      step: the step of the checkpoint.
    """
    totals = extra.get(SUMS)
    if isinstance(totals, dict) and totals:
        return Sums(**{name: value for name, value in totals.items() if name in Sums._fields})

    first_step = None
    last_record = {}
    for record in stream_metrics(folder):
        if record["step"] <= step:
            if first_step is None:
                first_step = record["step"]
            last_record = record

    if first_step is None:
        return Sums(began=step)
    return Sums(first_step - 1, last_record.get(SENT), last_record["seconds"])


def format_spans(numbers: Iterable[int]) -> str:
    """Formats ascending numbers as ranges.

    >>> format_spans([1, 2, 3, 7, 9, 10])
    '1 to 3, 7, 9 to 10'
    """
    ranges: list[list[int]] = []
    for number in numbers:
        if ranges and number == ranges[-1][1] + 1:
            ranges[-1][1] = number
        else:
            ranges.append([number, number])

    texts = [
        f"{first} to {last}" if first < last else str(first)
        for first, last in ranges[:MAX_LISTED_SPANS]
    ]
    if len(ranges) > MAX_LISTED_SPANS:
        texts.append("...")
    return ", ".join(texts)


def parse_record(text: bytes) -> dict[str, Any] | None:
    """Parses a line; None if it is damaged."""
    # This takes half as long as json.loads.
    try:
        json_text = text.decode("utf-8").strip()
        record, end = DECODER.raw_decode(json_text)
    except ValueError, RecursionError:
        return None

    if end < len(json_text) or not isinstance(record, dict) or not record.keys() >= REQUIRED:
        return None
    has_only_numbers = NUMBER_TYPES.issuperset(map(type, record.values()))
    if not has_only_numbers or type(record["step"]) is not int:
        return None
    return _rename_old_metrics(record)


def _rename_old_metrics(record: dict[str, Any]) -> dict[str, Any]:
    """Gives the metrics of a record of the first release their present names. It has all of them or none."""
    if not FIRST_NAMES.keys() <= record.keys():
        return record
    return {FIRST_NAMES.get(name, name): value for name, value in record.items()}


def describe_damaged_lines(folder: Path, damaged: Sequence[int], count: int) -> str:
    """A message for the user: the numbers of the damaged lines of a file, and how many lines it has."""
    return (
        f"{folder / METRICS}: {len(damaged)} of {count} lines {'is' if len(damaged) == 1 else 'are'} "
        f"damaged and skipped (line {format_spans(damaged)})"
    )
