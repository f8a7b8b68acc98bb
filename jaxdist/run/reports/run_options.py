"""Reads the options of a run from its record and from the name of its folder."""

import contextlib
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

from jaxdist.run.record.run_folder import DEFAULTS, Record
from jaxdist.storage.run_files import FIELDS
from jaxdist.utils.credentials import conceal

SEED = "seed"
NEXT_OPTION = re.compile(r",(?=[\w.]+=)")
# `jd.train` records a description of the experiment in place of options; see `identity/options.py`.
DIGESTS = ("data", "parameters")
DETAILS = (
    "evaluate_every",
    "steps_per_call",
    "resident",
    "stop",
    "execution",
    "evaluations",
    "joint",
    "privacy",
)

Options = dict[str, Any]


def is_option_name(name: str) -> bool:
    """Whether a text can name an option, which may be nested.

    >>> is_option_name("optimizer.momentum"), is_option_name("0.1"), is_option_name("a.")
    (True, False, False)
    """
    return all(part.isidentifier() for part in name.split("."))


def split_option(text: str) -> tuple[str, str]:
    """Splits `OPTION=VALUE`. Any other text is a value without an option."""
    name, _, value = text.partition("=")
    if value and is_option_name(name):
        return name, value
    return "", text


def parse_folder_name(path: str) -> dict[str, str]:
    """The options after which a sweep has named the folder of a run.

    >>> parse_folder_name("runs/sizes=(8, 4),optimizer.rate=0.1"), parse_folder_name("runs/a")
    ({'sizes': '(8, 4)', 'optimizer.rate': '0.1'}, {})
    """
    folder_name = path.rstrip("/").rpartition("/")[2]
    pairs = map(split_option, NEXT_OPTION.split(folder_name))
    return {name: value for name, value in pairs if name}


def list_options(records: Mapping[str, Record]) -> dict[str, Options]:
    """The options of each run, with the seed last. Nested options have names with dots.

    A run of a script has its algorithm, steps, workers, seed and swept values, and the other settings of its
    experiment only if the runs differ in them.

    Args:
      records: the record of each run, by the path of its folder.

    Example:
      >>> record = {"config": "a.py", "keywords": {"seed": 1, "sgd": {"rate": 0.1}, "sizes": [8, 4]}}
      >>> list_options({"runs/a": record})
      {'runs/a': {'sgd.rate': 0.1, 'sizes': (8, 4), 'seed': 1}}
    """
    options = {path: _read_options(path, record) for path, record in records.items()}
    of_scripts = [path for path, record in records.items() if not record.get("config")]
    varying = find_varying([options[path] for path in of_scripts])
    for path in of_scripts:
        shown = {*varying, *parse_folder_name(path)}
        options[path] = {
            name: value
            for name, value in options[path].items()
            if name in shown or name.partition(".")[0] not in DETAILS
        }
    return options


def find_varying(options: Sequence[Options]) -> list[str]:
    """The names of the options that do not have the same value in all runs."""
    names = dict.fromkeys(name for of_run in options for name in of_run)
    return [name for name in names if len({of_run.get(name) for of_run in options}) > 1]


def _read_options(path: str, record: Record) -> Options:
    keywords = conceal(record["keywords"])  # Earlier releases recorded secrets.
    named = parse_folder_name(path)
    if not record.get("config"):
        for name in {*DIGESTS} - {*named}:
            keywords.pop(name, None)
        for name, text in named.items():
            if name in keywords and not _is_recorded_whole(keywords[name], text):
                keywords[name] = text

    options = _flatten(keywords)
    for name, text in named.items():
        options.setdefault(name, _parse_number(text))
    for name, value in record.get(DEFAULTS, {}).items():
        options.setdefault(name, _make_hashable(value))

    fields = record.get(FIELDS)
    seed_of_experiment = fields.get(SEED) if isinstance(fields, Mapping) else None
    options[SEED] = options.pop(SEED, seed_of_experiment)
    return options


def _is_recorded_whole(value: Any, text: str) -> bool:
    """Whether a record has the value itself. Of a function or an optimizer it has only names."""
    if isinstance(value, str):
        return re.sub(r"[/\\]", "_", value) == text
    if isinstance(value, list):
        return not re.search(r"-[0-9a-f]{8}$", text)
    return not isinstance(value, dict)


def _flatten(keywords: Mapping[str, Any], prefix: str = "") -> Options:
    options = {}
    for name, value in keywords.items():
        if isinstance(value, dict):
            options |= _flatten(value, f"{prefix}{name}.")
        else:
            options[prefix + name] = _make_hashable(value)
    return options


def _make_hashable(value: Any) -> Any:
    if isinstance(value, list):
        return tuple(map(_make_hashable, value))
    if isinstance(value, dict):
        return tuple((name, _make_hashable(item)) for name, item in value.items())
    return value


def _parse_number(text: str) -> int | float | str:
    for number_type in (int, float):
        with contextlib.suppress(ValueError, OverflowError):
            if math.isfinite(number_type(text)):
                return number_type(text)
    return text
