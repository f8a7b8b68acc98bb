"""Runs a config as a module, in the process that trains and in those that it starts with multiprocessing.

A child process finds functions by the name of their module, and must be able to import it. So the name of a
config's module encodes its file, and a finder in `sys.meta_path` loads it from there. A new process first
runs the file of `__main__`, which `starting_processes` sets to this one.
"""

import ast
import contextlib
import itertools
import os
import sys
from collections.abc import Iterator, Sequence
from importlib.abc import SourceLoader
from importlib.machinery import ModuleSpec
from importlib.util import decode_source, module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from urllib.parse import quote, unquote_to_bytes

from jaxdist.errors import Refused

PREFIX, SUFFIX = "config:", ".py"
_loads = itertools.count(1)


def load(file: Path) -> ModuleType:
    """Runs a config file as a new module.

    The config can import files from its own folder and from the working directory; installed packages take
    precedence. `from .model import Net` imports from its own folder in any case. The module stays in
    `sys.modules`, because dataclasses resolve their annotations there.
    """
    for place in (str(file.resolve().parent), str(Path.cwd())):
        if place not in sys.path:
            sys.path.append(place)
    name = f"{_module_name(file)}#{next(_loads)}"
    sys.modules[name] = module = module_from_spec(_spec(name))
    CONFIGS.exec_module(module)
    return module


def source_of(file: Path) -> str:
    """Reads Python source as Python decodes it."""
    try:
        return decode_source(file.read_bytes())
    except (SyntaxError, UnicodeDecodeError) as error:
        raise Refused(f"Python cannot decode {file} ({error}): save it as UTF-8") from None


@contextlib.contextmanager
def starting_processes() -> Iterator[None]:
    """In this context, processes started with multiprocessing can import the configs of this one."""
    before = sys.modules["__main__"]
    sys.modules["__main__"] = main = ModuleType("__main__")
    main.__file__ = __file__
    try:
        yield
    finally:
        sys.modules["__main__"] = before


def _module_name(path: Path) -> str:
    """Encodes the path of a file or folder as a module name, without dots, which would separate packages."""
    place = os.path.abspath(path).removesuffix(SUFFIX)
    return PREFIX + quote(os.fsencode(place)).replace(".", "%2E")


def _path_of_module(name: str) -> str:
    """Decodes the path from a name that `_module_name` has made."""
    place = os.fsdecode(unquote_to_bytes(name.removeprefix(PREFIX).partition("#")[0]))
    return place + SUFFIX if "#" in name and os.path.isfile(place + SUFFIX) else place


def _spec(name: str) -> ModuleSpec:
    return ModuleSpec(name, CONFIGS, origin=_path_of_module(name))


class Configs(SourceLoader):
    """Finds and runs the modules that `_module_name` names."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """The spec of a config, or of a folder as the package of its relative imports."""
        if not fullname.startswith(PREFIX) or path is not None:
            return None
        if "#" in fullname:
            return _spec(fullname)
        folder = _path_of_module(fullname)
        if os.path.isfile(start := os.path.join(folder, "__init__.py")):
            return spec_from_file_location(fullname, start, submodule_search_locations=[folder])
        spec = ModuleSpec(fullname, None, is_package=True)
        spec.submodule_search_locations = [folder]
        return spec

    def get_filename(self, fullname: str) -> str:
        """The file of a config."""
        return _path_of_module(fullname)

    def get_data(self, path: str) -> bytes:
        """The content of a file."""
        return Path(path).read_bytes()

    def exec_module(self, module: ModuleType) -> None:
        """Runs a config."""
        module.__file__ = file = _path_of_module(module.__name__)
        if package := _package(Path(file)):
            module.__package__ = package
            module.__spec__ = ModuleSpec(f"{package}.config", self, origin=file)
        super().exec_module(module)


def _package(file: Path) -> str:
    """The package to which the relative imports of a config refer; empty if it has none.

    The outermost package is the highest parent folder that has an `__init__.py`, or that an import such as
    `from ..model import Net` reaches.
    """
    tree = ast.parse(source_of(file), str(file))
    level = max((x.level for x in ast.walk(tree) if isinstance(x, ast.ImportFrom)), default=0)
    above: list[str] = []
    folder = file.parent
    while len(above) < level - 1 or (folder.parent / "__init__.py").is_file():
        above.insert(0, folder.name)
        folder = folder.parent
    return ".".join([_module_name(folder), *above]) if level else ""


CONFIGS = Configs()
sys.meta_path.append(CONFIGS)
