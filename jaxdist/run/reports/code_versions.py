"""Tells whether runs were trained by the same code, as far as their records know it."""

from collections.abc import Mapping
from typing import Any

from jaxdist.run.record import more_steps, provenance, same_program

Record = Mapping[str, Any]


def changes(then: Record, now: Record) -> list[str]:
    """What has changed in the config, its modules and the files that it reads, and may change results.

    >>> changes({"source": "x = 1", "modules": {"a": "1"}}, {"source": "x = 1  # one", "modules": {"a": "2"}})
    ['module a has changed']
    """
    if not same_program.extends(then["source"], now["source"], then.get("keywords")):
        return provenance.changed(then, {"source": now["source"], "modules": now.get("modules")})
    old, new = then.get("modules"), now.get("modules")
    if isinstance(old, Mapping) and isinstance(new, Mapping):  # a new one is that of a new choice
        new = {name: new[name] for name in new if name in old}
    return provenance.changed(then, {"modules": new})


def same_code(a: Record, b: Record) -> bool:
    """Whether two runs have the same config, and nothing in it has changed between them."""
    return a.get("config") == b.get("config") and not (changes(a, b) and changes(b, a))


def notes(records: Mapping[str, Record]) -> list[str]:
    """A line for each change between runs of the same config, and for schedules of extended runs.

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
        for change in () if same_code(records[first], record) else changes(records[first], record):
            lines.setdefault(change, f"{change} between {first} and {name}")
        is_extended = record.get(more_steps.EXTENDED) and record["source"]
        if is_extended and (warning := more_steps.warning(record["source"])):
            lines.setdefault(warning, f"{name} was extended, and {warning}")
    return [*lines.values()]
