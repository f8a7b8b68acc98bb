"""Finds the user's own modules that a config imports, and computes their checksums."""

import ast
import sys
from collections.abc import Iterator
from importlib.util import decode_source
from pathlib import Path
from types import ModuleType

from jaxdist.run.record import config_diff


def compute_checksums(file: Path) -> dict[str, str]:
    """The checksums of the user's own modules that a config has imported, directly or indirectly.

    These are the modules below the config's folder or the working directory that are not installed packages.

    Args:
      file: the config file, which has just been executed.

    Returns:
      The `config_diff.compute_checksums` of each module, by its name.
    """
    checksums: dict[str, str] = {}
    places = {file.resolve().parent, Path.cwd().resolve()}
    pending = [file.absolute()]
    while pending:
        for name in _list_imports(pending.pop()):
            if name in checksums:
                continue
            path = _find_uninstalled_file(sys.modules.get(name), places)
            if path is not None:
                checksums[name] = config_diff.compute_checksums(path.read_bytes())
                pending.append(path)
    return {_hide_folder(name): checksums[name] for name in sorted(checksums, key=_hide_folder)}


def _hide_folder(name: str) -> str:
    """Writes the name of a module as a relative import if it begins with the path of the config's folder.

    That path, which has a colon, is the package of the config's relative imports.
    """
    return f".{name.partition('.')[2]}" if ":" in name else name


def _list_imports(file: Path) -> Iterator[str]:
    """The names of all modules in the import statements of a file, with their parent packages."""
    try:
        tree = ast.parse(decode_source(file.read_bytes()))
    except OSError, SyntaxError, ValueError:
        return
    for node in ast.walk(tree):
        names = []
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and not node.level:
            names = [node.module or "", *(f"{node.module}.{alias.name}" for alias in node.names)]
        elif isinstance(node, ast.ImportFrom):
            names = list(_resolve_relative_import(file, node))
        for name in names:
            parts = name.split(".")
            yield from (".".join(parts[:end]) for end in range(1, len(parts) + 1))


def _resolve_relative_import(file: Path, node: ast.ImportFrom) -> Iterator[str]:
    """Resolves a relative import with the package of the module loaded from this file."""
    for module in list(sys.modules.values()):
        if getattr(module, "__file__", None) == str(file) and module.__spec__:
            package_parts = (module.__spec__.parent or "").split(".")
            parts = package_parts[: len(package_parts) + 1 - node.level]
            if node.module:
                parts.append(node.module)
            name = ".".join(parts)
            yield name
            yield from (f"{name}.{alias.name}" for alias in node.names)


def _find_uninstalled_file(module: ModuleType | None, places: set[Path]) -> Path | None:
    """The file of a module if it is in one of these folders, and not part of an installation."""
    name = getattr(module, "__file__", None)
    if not name:
        return None
    file = Path(name).resolve()
    if not file.is_file():
        return None

    installations = (Path(sys.prefix), Path(sys.base_prefix), Path(__file__).parents[2])
    if "site-packages" in file.parts or any(map(file.is_relative_to, installations)):
        return None
    return file if any(map(file.is_relative_to, places)) else None
