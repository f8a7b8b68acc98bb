"""Public names of a package, imported when they are first used."""

import ast
import importlib
import sys
from collections.abc import Callable
from importlib.util import resolve_name
from pathlib import Path
from typing import Any


def attach(
    package: str, file: str
) -> tuple[Callable[[str], Any], Callable[[], list[str]], list[str]]:
    """Builds a package's lazy `__getattr__`, `__dir__` and `__all__` from a file's `x as x` imports.

    Type checkers read the same file. A module may be imported under another name, but a function keeps its
    own.

    Args:
      package: its `__name__`.
      file: its stub, or its `__init__.py` with these imports under `if TYPE_CHECKING`.
    """
    listed = ast.parse(Path(file).read_text("utf-8"))
    places = {
        name.asname: (
            resolve_name("." * node.level + (node.module or ""), package),
            name.name,
        )
        for node in ast.walk(listed)
        if isinstance(node, ast.ImportFrom)
        for name in node.names
        if name.asname
    }

    def get(name: str) -> Any:
        if name not in places:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        place, original = places[name]
        source = {} if place == package else vars(importlib.import_module(place))
        is_module = original not in source
        value = importlib.import_module(f"{place}.{original}") if is_module else source[original]
        setattr(sys.modules[package], name, value)
        return value

    return get, lambda: sorted(places), sorted(places)
