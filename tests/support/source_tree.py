"""The files of this repository as its checks read them: paths, texts, imports and names."""

import ast
import fnmatch
import functools
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

ROOT = Path(__file__).resolve().parents[2]


@functools.cache
def parse(source: str) -> ast.Module:
    """The syntax tree of a file. All checks share it, so none may change it."""
    return ast.parse(source)


@functools.cache
def walk(tree: ast.AST) -> tuple[ast.AST, ...]:
    """All nodes of a tree."""
    return tuple(ast.walk(tree))


def module_of(path: str) -> list[str]:
    """jaxdist/models/mlp.py -> ["jaxdist", "models", "mlp"]; an __init__ is its package."""
    parts = list(PurePosixPath(path).with_suffix("").parts)
    return parts[:-1] if parts[-1] == "__init__" else parts


def name_of(node: ast.AST) -> str:
    """The last part of a name: `jax.lax.psum` -> "psum", `typing.Protocol[T]` -> "Protocol"."""
    if isinstance(node, ast.Subscript):
        return name_of(node.value)
    if isinstance(node, ast.Constant):  # an annotation in quotes
        return str(node.value)
    return getattr(node, "attr", None) or getattr(node, "id", "")


def imports(path: str, tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Every module or name that is imported, at any depth, as (line, absolute dotted name)."""
    package = module_of(path) if path.endswith("__init__.py") else module_of(path)[:-1]
    if path.endswith("__init__.py"):  # what it lists for type checkers, it hands on when asked
        tree = ast.Module(
            [x for x in tree.body if name_of(getattr(x, "test", x)) != "TYPE_CHECKING"], []
        )
    for node in walk(tree):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) + 1 - node.level] if node.level else []
            base = [*base, *(node.module or "").split(".")] if node.module else base
            yield from ((node.lineno, ".".join([*base, alias.name])) for alias in node.names)


def python_files(*folders: str) -> dict[str, str]:
    """Path to text of the Python files in these folders."""
    paths = (path for folder in folders for path in sorted((ROOT / folder).rglob("*.py")))
    files = {path.relative_to(ROOT).as_posix(): path.read_text("utf-8") for path in paths}
    # Of a folder that has moved there would be nothing to complain of.
    assert {path.split("/")[0] for path in files} == set(folders)
    return files


def list_files(root: Path = ROOT) -> list[str]:
    """The paths of all that is or will be committed, also in an unpacked archive."""
    if (root / ".git").exists():
        command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
        names = subprocess.check_output(command, cwd=root, text=True).splitlines()
        return [name for name in names if (root / name).is_file()]

    lines = (root / ".gitignore").read_text("utf-8").splitlines()
    patterns = [line.removesuffix("/") for line in lines if not line.startswith("#")]

    def is_ignored(path: Path) -> bool:
        is_environment = (path / "pyvenv.cfg").exists()
        return is_environment or any(fnmatch.fnmatch(path.name, pattern) for pattern in patterns)

    paths = []
    for folder, subfolders, files in os.walk(root):
        subfolders[:] = [name for name in subfolders if not is_ignored(Path(folder, name))]
        paths += [Path(folder, name) for name in files if not is_ignored(Path(folder, name))]
    return sorted(path.relative_to(root).as_posix() for path in paths)


def tracked_files() -> dict[str, str]:
    """Path to text of all text files that are or will be committed."""
    files = {}
    for name in list_files():
        path = ROOT / name
        if b"\0" not in path.read_bytes()[:8192]:
            files[name] = path.read_text("utf-8", errors="replace")
    return files


def report(complaints: list[str]) -> None:
    assert not complaints, "\n" + "\n".join(complaints)
