"""Lists what has changed since a run's record was written: the config, its modules, and versions."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from jaxdist.run.record import config_diff
from jaxdist.utils.credentials import conceal_text


def list_changes(then: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    """Lists what has changed since a record was written: the config, its modules, and versions.

    Args:
      then: the record.
      now: the current values of the same fields; missing fields are not compared.

    Example:
      >>> list_changes({"versions": {"jax": "1"}}, {"versions": {"jax": "2"}})
      ['jax was 1 and is 2']
      >>> list_changes({"processes": 2}, {"processes": 4})
      ['the number of processes was 2 and is 4']
    """
    lines = []
    source = conceal_text(now.get("source", then.get("source", "")))
    if source != conceal_text(then.get("source", "")):
        is_same_program = config_diff.is_same_source(then["source"], source)
        extent = "in comments or layout only" if is_same_program else "as a program"
        difference = config_diff.describe_difference(then["source"], source)
        lines.append(f"the config has changed {extent}, {difference}")

    for field, compare in [("modules", _compare_modules), ("versions", _compare_versions)]:
        old = then.get(field)
        new = now.get(field)
        # Records of older versions have no modules.
        if isinstance(old, Mapping) and isinstance(new, Mapping):
            lines += compare(old, new)

    old_count = then.get("processes")
    new_count = now.get("processes")
    if old_count and new_count and old_count != new_count:
        lines.append(f"the number of processes was {_shorten(old_count)} and is {new_count}")
    return lines


def has_other_weights(then: Mapping[str, Any], now: Mapping[str, Any]) -> bool:
    """Whether a config has loaded other pretrained weights; both are the checksums of its files by name.

    >>> old = {"./base/model.safetensors": "1", "./corpus.txt": "2"}
    >>> has_other_weights(old, {"./moved/model.safetensors": "1"})
    False
    >>> has_other_weights(old, {"./base/model.safetensors": "3"})
    True
    """

    def list_checksums(files: Mapping[str, Any]) -> set[str]:
        return {str(x) for name, x in files.items() if name.endswith(".safetensors")}

    return bool(list_checksums(then) - list_checksums(now))


def _compare_modules(old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[str]:
    for name in sorted({*old, *new} - _find_moved_files(old, new)):
        kind = "file" if name.startswith("./") else "module"
        old_checksums = old.get(name)
        new_checksums = new.get(name)
        if old_checksums and new_checksums:
            if not config_diff.are_same_checksums(old_checksums, new_checksums):
                yield f"{kind} {name} has changed"
        elif old_checksums != new_checksums:
            yield f"{kind} {name} was {_shorten(old_checksums)} and is {_shorten(new_checksums)}"


def _compare_versions(old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[str]:
    for name in sorted({*old, *new}):
        if old.get(name) != new.get(name):
            yield f"{name} was {_shorten(old.get(name))} and is {_shorten(new.get(name))}"


def _find_moved_files(old: Mapping[str, Any], new: Mapping[str, Any]) -> set[str]:
    """The old and new paths of files that have kept their name and content, as on another machine.

    >>> sorted(_find_moved_files({"./../a.csv": "1", "./b": "2"}, {"./data/a.csv": "1", "./c/b": "3"}))
    ['./../a.csv', './data/a.csv']
    """
    gone = {path: (Path(path).name, str(old[path])) for path in old.keys() - new.keys()}
    added = {path: (Path(path).name, str(new[path])) for path in new.keys() - old.keys()}
    on_both_sides = set(gone.values()) & set(added.values())
    return {path for path, identity in (gone | added).items() if identity in on_both_sides}


def list_edits(then: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    """The changes to the config, its modules and the files that it reads, except for comments.

    A module or file that only one side has is not an edit by itself, because runs with other options read
    other files.

    >>> record = {"source": "x = 1", "modules": {"a": "1"}}
    >>> list_edits(record, {"source": "x = 1  # one", "modules": {"a": "2"}})
    ['module a has changed']
    """
    lines = []
    if not config_diff.is_same_source(then["source"], now["source"]):
        lines += list_changes(then, {"source": now["source"]})

    old = then.get("modules")
    new = now.get("modules")
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        common = [name for name in old if name in new]
        lines += _compare_modules({x: old[x] for x in common}, {x: new[x] for x in common})
    return lines


def _shorten(value: object) -> str:
    return "missing" if value is None else str(value)[:12]
