"""Uses the records of runs to tell whether they were trained by the same code."""

from collections.abc import Mapping
from typing import Any

from jaxdist.run.record import extend_run, provenance
from jaxdist.run.record.run_folder import FINGERPRINT, Record, recorded_changes


def same_code(a: Record, b: Record) -> bool:
    """Whether two runs have the same config and modules, and were changed at the same steps, if at all."""
    steps = [[change["step"] for change in recorded_changes(record)] for record in (a, b)]
    is_alike = a.get("config") == b.get("config") and steps[0] == steps[1]
    return is_alike and not provenance.edits(a, b)


def same_numbers(a: Record, b: Record) -> bool:
    """Whether the steps of two runs without a config have the same scalars, such as learning rates."""
    first, second = (fingerprint_of(record).get("numbers") for record in (a, b))
    return bool(a.get("config")) or first is None or second is None or first == second


def fingerprint_of(record: Record) -> Mapping[str, Any]:
    """The fingerprint in a record; empty if an earlier release has written it."""
    held = record.get(FINGERPRINT)
    return held if isinstance(held, Mapping) else {}


def notes(records: Mapping[str, Record]) -> list[str]:
    """A note for each difference between runs of the same config, and for each change during a run.

    Args:
      records: the record of each run, by its name.

    >>> record = {"config": "a.py", "source": "", "modules": {"method": "1"}}
    >>> notes({"seed=0": record, "seed=1": {**record, "modules": {"method": "2"}}})
    ['module method has changed between seed=0 and seed=1']
    """
    firsts: dict[str, str] = {}
    lines: dict[str, str] = {}
    for name, record in records.items():
        first = firsts.setdefault(record.get("config", ""), name)
        for change in provenance.edits(records[first], record):
            lines.setdefault(change, f"{change} between {first} and {name}")
        is_extended = record.get(extend_run.EXTENDED) and record["source"]
        if is_extended and (warning := extend_run.warning(record["source"])):
            lines.setdefault(warning, f"{name} was extended, and {warning}")
        for change in recorded_changes(record):
            line = f"changed after step {change['step']}: {change['changed']}"
            lines.setdefault(line, f"in {name}, {line}")
    return [*lines.values()]
