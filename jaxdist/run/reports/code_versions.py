"""Uses the records of runs to tell whether they were trained by the same code."""

from collections.abc import Mapping, Sequence
from typing import Any

from jaxdist.run.record import provenance
from jaxdist.run.record.run_folder import Record
from jaxdist.run.record.run_warnings import read_warnings
from jaxdist.storage.run_files import ADJUSTMENTS, CHANGES, EXTENDED, FINGERPRINT
from jaxdist.storage.stored_run import list_entries


def same_code(a: Record, b: Record) -> bool:
    """Whether two runs have the same config and modules, and were changed at the same steps, if at all."""
    steps = [[change["step"] for change in list_entries(record, CHANGES)] for record in (a, b)]
    is_alike = a.get("config") == b.get("config") and steps[0] == steps[1]
    return is_alike and not provenance.list_edits(a, b)


def same_numbers(a: Record, b: Record) -> bool:
    """Whether the steps of two runs without a config have the same scalars, such as learning rates."""
    if a.get("config"):
        return True
    for part in ("numbers", "hyperparameters"):
        first, second = (fingerprint_of(record).get(part) for record in (a, b))
        if first is not None and second is not None and first != second:
            return False
    return True


def list_adjusted_options(record: Record) -> set[str]:
    """The options that have changed during a run without affecting its result."""
    adjustments = list_entries(record, ADJUSTMENTS)
    # A script records all of `Execution` as one option.
    return {name.partition(".")[0] for entry in adjustments for name in entry.get("options", ())}


def name_runs(names: Sequence[str]) -> str:
    """Names the first of some runs, and counts the others."""
    return names[0] if len(names) == 1 else f"{names[0]} and {len(names) - 1} more"


def fingerprint_of(record: Record) -> Mapping[str, Any]:
    """The fingerprint in a record; empty if an earlier release has written it."""
    held = record.get(FINGERPRINT)
    return held if isinstance(held, Mapping) else {}


def notes(records: Mapping[str, Record]) -> list[str]:
    """A note for each difference between runs of the same config, and for each warning of a run.

    Args:
      records: the record of each run, by its name.

    >>> record = {"config": "a.py", "source": "", "modules": {"method": "1"}}
    >>> notes({"seed=0": record, "seed=1": {**record, "modules": {"method": "2"}}})
    ['module method has changed between seed=0 and seed=1']
    """
    firsts: dict[str, str] = {}
    lines: dict[str, str] = {}
    warned: dict[str, list[str]] = {}
    first_messages: dict[str, str] = {}
    for name, record in records.items():
        first = firsts.setdefault(record.get("config", ""), name)
        for change in provenance.list_edits(records[first], record):
            lines.setdefault(change, f"{change} between {first} and {name}")
        if record.get(EXTENDED) and FINGERPRINT not in record:
            lines.setdefault(EXTENDED, f"{name} was extended, and a schedule may have jumped there")
        messages = read_warnings(record)
        for change in list_entries(record, CHANGES):
            line = f"changed after step {change['step']}: {change['changed']}"
            if not any(message.startswith(line) for message in messages):
                messages.append(line)
        for message in messages:
            # The advice in a warning may name the run's folder. That of the first run stands for all.
            general = message.replace(f"/{name.rpartition('/')[2]} ", "/ ")
            warned.setdefault(first_messages.setdefault(general, message), []).append(name)
    warnings = [f"warning: in {name_runs(names)}, {message}" for message, names in warned.items()]
    return [*lines.values(), *warnings]
