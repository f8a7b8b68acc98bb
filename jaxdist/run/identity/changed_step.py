"""Says how two training steps differ, from the constants and the operations in their fingerprints."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

MOST_NAMED = 4


def describe_step(then: Mapping[str, Any], now: Mapping[str, Any]) -> str:
    """Names the period, the numbers or else the operations that differ; empty if none are known to.

    A usual rate may also be a constant of the optimizer, so it counts how often each number is used:

    >>> then = {"numbers": [0.01, 0.1], "uses": [2, 2]}
    >>> describe_step(then, {"numbers": [0.1], "uses": [4]})
    '0.01 then, 0.1 now'
    """
    details = []
    if "period" in then and "period" in now and then["period"] != now["period"]:
        details.append(f"the period was {then['period']} and is {now['period']}")

    old_numbers, new_numbers = _compare_numbers(then, now)
    details += _list_values(map("{:g}".format, old_numbers), map("{:g}".format, new_numbers))
    if not details and "operations" in then and "operations" in now:
        old_operations = set(then["operations"])
        new_operations = set(now["operations"])
        removed = sorted(old_operations - new_operations)
        added = sorted(new_operations - old_operations)
        details = _list_values(removed, added)
    return ", ".join(details)


def _compare_numbers(
    then: Mapping[str, Any], now: Mapping[str, Any]
) -> tuple[list[float], list[float]]:
    """The numbers that only the old step has, and those that only the new one has."""
    old = Counter(set(then.get("numbers", ())))
    new = Counter(set(now.get("numbers", ())))
    # Other totals mean other equations, in which common numbers such as 1 are used more or less often.
    if "uses" in then and "uses" in now and sum(then["uses"]) == sum(now["uses"]):
        old = Counter(dict(zip(then["numbers"], then["uses"], strict=True)))
        new = Counter(dict(zip(now["numbers"], now["uses"], strict=True)))
    return sorted(old - new), sorted(new - old)


def _list_values(old: Iterable[str], new: Iterable[str]) -> list[str]:
    lists = {"then": list(old)[:MOST_NAMED], "now": list(new)[:MOST_NAMED]}
    return [f"{', '.join(values)} {when}" for when, values in lists.items() if values]
