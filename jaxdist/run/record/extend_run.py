"""Extends a run beyond the steps that it began with, and warns about the effect on its schedules."""

import ast
from collections.abc import Mapping
from typing import Any

EXTENDED = "extended"  # The field of a record that lists the earlier lengths of the run.
# Arguments that may depend on the steps without changing what is learned.
HARMLESS = ("evaluate_every", "save_every", "report_every")


def recorded_steps(record: Mapping[str, Any], keywords: Mapping[str, Any]) -> int | None:
    """The number of steps in a record if the run now has more; otherwise None.

    >>> [recorded_steps({"keywords": {"steps": 10}}, {"steps": steps}) for steps in (20, 10, 5)]
    [10, None, None]
    """
    then, now = record.get("keywords", {}).get("steps"), keywords.get("steps")
    return then if type(then) is int and type(now) is int and then < now else None


def warning(source: str) -> str:
    """Why an extended run may differ from one that had all steps from the start; empty if it does not.

    Args:
      source: the text of the config; empty for a script, of which nothing is known.

    >>> warning("Experiment(steps=steps, save_every=steps // 2)")
    ''
    >>> print(warning("rate = cosine(0.1, steps)"))
    line 1 of the config uses steps (rate = cosine(0.1, steps)): a schedule that depends on them jumps ...
    """
    effect = (
        "a schedule that depends on them jumps where the run was extended, unlike that of a run with "
        "all steps from the start; for such a run choose another folder"
    )
    if not source:
        return f"mind the steps: {effect}"
    try:
        nodes = [*ast.walk(ast.parse(source.removeprefix("\ufeff")))]
    except (SyntaxError, ValueError, RecursionError):  # Somebody has edited the record.
        return ""
    plain: set[ast.AST] = set()
    for call in nodes:
        if isinstance(call, ast.Call) and ast.unparse(call.func).endswith("Experiment"):
            for given in call.keywords:
                if given.arg in ("steps", *HARMLESS):
                    plain.update(ast.walk(given.value))
    names = [node for node in nodes if isinstance(node, ast.Name) and node not in plain]
    if not (line := min((name.lineno for name in names if name.id == "steps"), default=0)):
        return ""
    text = source.split("\n")[line - 1].strip()[:100]
    return f"line {line} of the config uses steps ({text}): {effect}"


def note(then: int, now: int, source: str) -> str:
    """The end of the message that tells the user that a run is extended."""
    return "; ".join(filter(None, [f"extended from {then:,} to {now:,} steps", warning(source)]))
