"""Downsamples the metrics of a run, so that the memory of a report does not grow with the run's length."""

import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from jaxdist.storage.metric_records import (
    LINE_PREFIX,
    Target,
    is_evaluated,
    may_be_evaluated,
    parse_record,
    stream_metrics,
)
from jaxdist.type_aliases import Log, MetricsRecord

AddFields = Callable[[MetricsRecord], MetricsRecord]
SIMULATED = b'"simulated_seconds"'
MOST = 4000  # The most records with an evaluation, and as many without.


class Sample:
    """The metrics records that a report needs, at most a few thousand.

    A short run keeps all records. A longer one keeps evenly spaced records, separately among those with and
    without an evaluation, the first and the newest record of each field, and the first record that reaches a
    target. So tables are exact, and only curves lose points.

    Args:
      target: a metric and its value; it is reached from below or from above.
      add_fields: is applied to every record, in order, for example `network_time.timer(link)`.
    """

    def __init__(
        self, *, target: Target | None = None, add_fields: AddFields | None = None
    ) -> None:
        self._target = target
        self._add_fields = [simulated_shares(), *([add_fields] if add_fields else [])]
        # The evenly spaced records and their spacing, without and with an evaluation.
        self._regular: dict[bool, list[MetricsRecord]] = {False: [], True: []}
        self._every = {False: 1, True: 1}
        self._needs_all = target is not None or add_fields is not None
        self._skipped: bytes | None = None  # The newest record, if it was not wanted.
        self._first: dict[Any, MetricsRecord] = {}
        self._newest: dict[str, MetricsRecord] = {}

    def wants(self, text: bytes) -> bool:
        """Whether `add` needs the next record. Parsing the others would take most of the time."""
        number = text[len(LINE_PREFIX) : text.find(b",")]
        wanted = (
            self._needs_all
            or not number.isdigit()
            or int(number) % self._every[False] == 0
            or may_be_evaluated(text)
            or SIMULATED in text
        )
        self._skipped = None if wanted else text
        return wanted

    def add(self, line: MetricsRecord) -> None:
        """Takes the next record."""
        kind = is_evaluated(line)
        kept = line["step"] % self._every[kind] == 0
        for add_fields in self._add_fields:
            line = add_fields(line)
        if kept:
            # Interned names halve the memory.
            line = {sys.intern(name): value for name, value in line.items()}
        if not line.keys() <= self._newest.keys():
            for name in line.keys() - self._newest.keys():
                self._first[name] = line
        self._newest.update(dict.fromkeys(line, line))
        if self._target and self._target.metric in line:
            metric, value, _ = self._target
            for sign in (-1, 1):
                if sign * line[metric] >= sign * value:
                    self._first.setdefault(sign, line)
        if kept:
            self._regular[kind].append(line)
            if len(self._regular[kind]) > MOST:
                self._thin(kind)

    def _thin(self, kind: bool) -> None:
        """Drops every other record. The runs of a group keep the same steps, so that they can be averaged."""
        lines = self._regular[kind]
        while len(lines) > MOST // 2 and self._every[kind] < lines[-1]["step"]:
            self._every[kind] *= 2
            lines = [line for line in lines if line["step"] % self._every[kind] == 0]
        self._regular[kind] = lines

    @property
    def lines(self) -> list[MetricsRecord]:
        """The kept records, in order."""
        if self._skipped and (line := parse_record(self._skipped)):
            self.add(line)
        parts = (*self._regular.values(), self._first.values(), self._newest.values())
        lines = {id(line): line for part in parts for line in part}
        return sorted(lines.values(), key=lambda line: line["step"])


def sampled(
    lines: Iterable[MetricsRecord],
    *,
    target: Target | None = None,
    add_fields: AddFields | None = None,
) -> list[MetricsRecord]:
    """Downsamples some records with a `Sample`.

    >>> lines = [{"step": step, "loss": 1 / step} for step in range(1, 100_001)]
    >>> less = sampled(lines, target=Target("loss", 1 / 777))
    >>> len(less), [line["step"] for line in less if line["step"] in (1, 777, 778, 100_000)]
    (3127, [1, 777, 100000])
    """
    sample = Sample(target=target, add_fields=add_fields)
    for line in lines:
        sample.add(line)
    return sample.lines


def read_sample(
    folder: Path,
    *,
    target: Target | None = None,
    add_fields: AddFields | None = None,
    log: Log = lambda line: None,
) -> list[MetricsRecord]:
    """A `Sample` of the metrics in a run's folder; for `log` see `stream_metrics`."""
    sample = Sample(target=target, add_fields=add_fields)
    for line in stream_metrics(folder, wanted=sample.wants, log=log):
        sample.add(line)
    return sample.lines


def simulated_shares() -> AddFields:
    """Returns `add_fields(record)`, which adds the shares of waiting and communication in simulated time.

    The shares are cumulative, in percent. The records must come in order, and those without simulated time
    stay as they are.

    >>> line = {"step": 1, "simulated_seconds": 2.0, "waiting_seconds": 0.5, "exchange_seconds": 1.0}
    >>> last = simulated_shares()(line)
    >>> last["waiting_percent"], last["exchange_percent"]
    (25.0, 50.0)
    """
    totals = {"waiting": 0.0, "exchange": 0.0}

    def add_fields(line: MetricsRecord) -> MetricsRecord:
        if not (total := line.get("simulated_seconds")):
            return line
        shares = {}
        for name in totals:
            if f"{name}_seconds" in line:
                totals[name] += line[f"{name}_seconds"]
                shares[f"{name}_percent"] = 100 * totals[name] / total
        return {**line, **shares}

    return add_fields
