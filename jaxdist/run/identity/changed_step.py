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
    >>> describe_step({"numbers": [2.0]}, {"numbers": [3.0, 4.0]})
    'constants: 2 then, 3, 4 now'
    """
    details = []
    if "period" in then and "period" in now and then["period"] != now["period"]:
        details.append(f"the period was {then['period']} and is {now['period']}")

    old_numbers, new_numbers = _compare_numbers(then, now)
    numbers = _list_values(map("{:g}".format, old_numbers), map("{:g}".format, new_numbers))
    # Whole numbers alone would read as the numbers of steps.
    if numbers and all(x % 1 == 0 for x in (*old_numbers, *new_numbers)):
        numbers[0] = f"constants: {numbers[0]}"
    details += numbers
    if "is_random" in then and then["is_random"] != now.get("is_random", then["is_random"]):
        when = "now" if now["is_random"] else "then"
        details.append(f"random numbers in the loss, as for dropout, only {when}")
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
    if "uses" not in then or "uses" not in now:
        return sorted(old - new), sorted(new - old)

    old_uses = Counter(dict(zip(then["numbers"], then["uses"], strict=True)))
    new_uses = Counter(dict(zip(now["numbers"], now["uses"], strict=True)))
    # In other equations, numbers such as 1 and 0.5 are used more or less often without being settings.
    if old_uses.total() != new_uses.total():
        for number in old & new:
            if (2 * number).is_integer():
                del old_uses[number], new_uses[number]
    return sorted(old_uses - new_uses), sorted(new_uses - old_uses)


def _list_values(old: Iterable[str], new: Iterable[str]) -> list[str]:
    lists = {"then": list(old)[:MOST_NAMED], "now": list(new)[:MOST_NAMED]}
    return [f"{', '.join(values)} {when}" for when, values in lists.items() if values]
