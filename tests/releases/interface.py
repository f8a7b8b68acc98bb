"""What jaxdist offers: every public name with its arguments, every command with its options, every config.

    python tests/releases/interface.py

writes it to `interface.json`. Run it at a release, and after a removal that the changelog names.
"""

import ast
import contextlib
import importlib
import inspect
import io
import json
import re
import runpy
import types
from pathlib import Path
from typing import Any

import jaxdist as jd

STORED = Path(__file__).with_suffix(".json")
ROOT = Path(__file__).resolve().parents[2]


def arguments(value: Any) -> list[Any]:
    """Name, kind and default of every argument; defaults that are no plain values count as given."""
    if isinstance(value, types.GenericAlias):  # Only some releases of Python give it a signature.
        return []
    try:
        listed = inspect.signature(value).parameters.values()
    except TypeError, ValueError:
        return []
    plain = (int, float, str, bool, tuple, type(None))

    def default(p: inspect.Parameter) -> Any:
        given = p.default if isinstance(p.default, plain) else "..."
        return (
            None
            if p.default is p.empty
            else json.loads(json.dumps([given], default=lambda x: "..."))
        )

    return [[p.name, p.kind.name, default(p)] for p in listed]


def walk(path: str, value: Any, listed: dict[str, Any]) -> dict[str, Any]:
    """Adds a public name and all below it: those of a module, the fields of a class, the keys of a dict."""
    if isinstance(value, types.ModuleType):
        for name in sorted(getattr(value, "__all__", ())):
            below = getattr(value, name)
            if not isinstance(below, types.ModuleType) or below.__name__.startswith("jaxdist"):
                walk(f"{path}.{name}", below, listed)
    elif isinstance(value, dict):
        listed[path] = sorted(map(str, value))
    elif callable(value):
        listed[path] = arguments(value)
        fields = [*getattr(value, "__dataclass_fields__", ()), *getattr(value, "_fields", ())]
        for name in {*fields, *vars(value)} if inspect.isclass(value) else ():
            if not name.startswith("_") and not name[0].isupper():
                # Bound to the class, for the signature of a classmethod as such can not be read.
                listed[f"{path}.{name}"] = arguments(getattr(value, name, None))
    return listed


def options(command: str) -> list[str]:
    """The options of a command, as its help shows them; of "", the commands."""
    main = importlib.import_module("jaxdist.cli.main").main
    with contextlib.redirect_stdout(io.StringIO()) as shown, contextlib.suppress(SystemExit):
        main([command, "--help"] if command else ["--help"])
    pattern = r"(?<![\w-])--[a-z][a-z0-9-]*" if command else r"• (\w+)"
    return sorted({*re.findall(pattern, shown.getvalue())})


def keywords(config: Path) -> list[str]:
    """The keywords of the function `experiment` of a config, which the command line can set."""
    for node in ast.parse(config.read_text("utf-8")).body:
        if isinstance(node, ast.FunctionDef) and node.name == "experiment":
            if node.decorator_list:
                return [*inspect.signature(runpy.run_path(str(config))["experiment"]).parameters]
            return [x.arg for x in [*node.args.args, *node.args.kwonlyargs]]
    return []


def interface() -> dict[str, Any]:
    """All that the installed jaxdist and this repository offer."""
    configs = sorted((ROOT / "configs").rglob("*.py"))
    return {
        "names": walk("jd", jd, {}),
        "commands": {command: options(command) for command in options("")},
        "configs": {x.relative_to(ROOT).as_posix(): keywords(x) for x in configs},
    }


def write(offered: dict[str, Any]) -> None:
    """Stores an interface, a line for each name, so that a difference can be read."""
    text = json.dumps(offered, sort_keys=True, separators=(",", ":"))
    text = re.sub(r'(?<=[\]{}]),?(?="[\w./]+":)', lambda match: f"{match[0]}\n", text)
    STORED.write_text(f"{text}\n", "utf-8")


if __name__ == "__main__":
    write(interface())
