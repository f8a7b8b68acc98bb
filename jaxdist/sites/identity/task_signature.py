"""Describes the vocabulary, classes and scaling of a task in short strings that sites compare."""

import hashlib
import json
from collections.abc import Mapping, Set
from typing import Any

import numpy as np

from jaxdist.errors import Refused
from jaxdist.tasks.base import Task

# The names in `Task.metadata` that are compared if a task does not declare its meaning.
MEANINGFUL = (
    *("classes", "class_names", "label", "labels", "columns", "features", "inputs"),
    *("vocabulary", "vocab", "tokenizer", "subwords", "letters"),
    *("normalization", "mean", "std", "side", "rate"),
)
SHOWN = 120  # A value of up to this many characters is recorded in full.


def describe_meaning(task: Task) -> dict[str, str]:
    """Maps each entry of `Task.meaning` to a short string that is the same on every machine.

    Raises:
      Refused: a value is neither an array nor JSON.

    >>> task = Task(None, None, None, metadata={"classes": ("cat", "dog"), "site": "north"})
    >>> describe_meaning(task)
    {'classes': '["cat", "dog"]'}
    >>> describe_meaning(task._replace(meaning={"mean": np.zeros(100)}))
    {'mean': '[0, 0, 0, 0, 0, 0, 0, 0, 0, 0,... (100 entries, checksum ...)'}
    """
    declared = task.meaning
    if declared is None and "built_in_data" in task.metadata:
        declared = {}  # The sites of release 0.5.0 had no metadata for these data.
    elif declared is None:
        declared = {name: x for name, x in task.metadata.items() if name in MEANINGFUL}
    return abbreviate_meaning(declared)


def abbreviate_meaning(declared: Any) -> dict[str, str]:
    """The same for a meaning that is given without a task."""
    if not isinstance(declared, Mapping):
        raise Refused(
            f"meaning is a {type(declared).__name__}: expected a dict; write "
            'meaning={"classes": ["cat", "dog"]}'
        )
    return {str(name): abbreviate(_as_json(name, value)) for name, value in declared.items()}


def abbreviate(value: Any) -> str:
    """Serializes a value as JSON, abbreviated to a prefix and a checksum if it is long."""
    text = json.dumps(value, sort_keys=True, ensure_ascii=False)
    if len(text) <= SHOWN:
        return text
    checksum = hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:16]
    count = f"{len(value):,} entries, " if isinstance(value, list | dict) else ""
    return f"{text[:30]}... ({count}checksum {checksum})"


def _as_json(name: str, value: Any) -> Any:
    if isinstance(value, Mapping):
        return {str(key): _as_json(name, item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_as_json(name, item) for item in value]
    if isinstance(value, Set):
        return sorted((_as_json(name, item) for item in value), key=repr)
    if hasattr(value, "dtype"):
        return _as_json(name, np.asarray(value).tolist())
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if value is None or isinstance(value, str | int | float):
        return value
    raise Refused(
        f"meaning[{name!r}] holds a {type(value).__name__}: expected strings, numbers, arrays, or lists and "
        "dicts of them; for a tokenizer write tokenizer.get_vocab()"
    )
