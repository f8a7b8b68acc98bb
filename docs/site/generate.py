"""Writes the pages that are made from docstrings: one for each method, and one for each public module."""

import contextlib
import inspect
import io
import re
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import catalogue
from catalogue import CATALOGUE, Entry

import jaxdist as jd
from jaxdist.cli import main

# In the order of docs/methods.md.
FAMILIES = {
    "synchronous": catalogue.synchronous,
    "local_updates": catalogue.local_updates,
    "decentralized": catalogue.decentralized,
    "asynchronous": catalogue.asynchronous,
    "compressed": catalogue.compressed,
}
AUTODOC = "```{{eval-rst}}\n.. {directive}:: {path}\n{options}```\n"


def write_pages(docs: Path) -> None:
    """Writes all pages into folders that git ignores; a page that has not changed is left alone."""
    pages = {f"methods/{name}.md": method(name, entry) for name, entry in CATALOGUE.items()}
    pages |= {f"methods/{name}.md": family(name, value) for name, value in FAMILIES.items()}
    modules = dict(public_modules("jaxdist", jd))
    pages |= {f"api/{path}.md": module(path, value) for path, value in modules.items()}
    pages |= {"api/index.md": index(modules), "api/commands.md": commands()}
    for name, text in pages.items():
        path = docs / name
        path.parent.mkdir(exist_ok=True)
        if not path.exists() or path.read_text("utf-8") != text:
            path.write_text(text, "utf-8")
    for old in {*docs.glob("methods/*.md"), *docs.glob("api/*.md")} - {docs / x for x in pages}:
        old.unlink()


def family(name: str, value: ModuleType) -> str:
    """The page of a family of methods: what they have in common, and a list."""
    rows = "\n".join(
        f"| [{key}]({key}.md) | {entry.when} |" for key, entry in value.ENTRIES.items()
    )
    names = "\n".join(value.ENTRIES)
    return (
        f"# {name.replace('_', ' ').capitalize()}\n\n{value.__doc__}\n\n"
        f"| method | use it for |\n|---|---|\n{rows}\n\n```{{toctree}}\n:hidden:\n\n{names}\n```\n"
    )


def method(name: str, entry: Entry) -> str:
    """The page of a method: its row of docs/methods.md, its docstring, and the state that it keeps."""
    rows = {
        "rule": f"`{entry.rule}`",
        "shared state": entry.shared,
        "local state": entry.local,
        "sends in a step": entry.sends,
        "use it for": entry.when,
        "paper": re.sub(r"arXiv:([\d.]+)", r"[arXiv:\1](https://arxiv.org/abs/\1)", entry.paper),
        "tier": str(entry.tier),
    }
    table = "\n".join(
        f"| {label} | {text.replace('|', chr(92) + '|')} |" for label, text in rows.items()
    )
    source = inspect.getmodule(entry.make)
    rooms = [
        described(f"{source.__name__}.{label}", value, indexed=False)
        for label, value in vars(source).items()
        if is_public(source, label, value) and hasattr(value, "_fields")
    ]
    state = "\n## State\n\n" + "\n".join(rooms) if rooms else ""
    return f"# {name}\n\n| | |\n|---|---|\n{table}\n\n{described(f'jaxdist.{name}', entry.make)}{state}"


def public_modules(path: str, value: ModuleType) -> Iterator[tuple[str, ModuleType]]:
    """A module and all modules that it offers, by the path that a user writes."""
    yield path, value
    for name in dir(value):
        below = getattr(value, name)
        if inspect.ismodule(below) and is_offered(value, name):
            yield from public_modules(f"{path}.{name}", below)


def is_offered(source: ModuleType, name: str) -> bool:
    """Whether a package imports a name for its users: as `from x import NAME as NAME`."""
    path = Path(source.__file__ or "")
    stub = path.with_suffix(".pyi")
    text = (stub if stub.exists() else path).read_text("utf-8")
    return re.search(rf"\b{name} as {name}\b", text) is not None


def is_public(source: ModuleType, name: str, value: Any) -> bool:
    """Whether a name of a module is for users: offered, or defined in the module itself."""
    if name.startswith("_") or not (inspect.isfunction(value) or inspect.isclass(value)):
        return False
    return value.__module__ == source.__name__ or is_offered(source, name)


def module(path: str, value: ModuleType) -> str:
    """The page of a module: its docstring, and everything that it offers but methods."""
    names = [name for name in dir(value) if value is not jd or name not in CATALOGUE]
    public = [name for name in names if is_public(value, name, getattr(value, name))]
    # What one calls comes before what one gets.
    public.sort(
        key=lambda name: (inspect.isclass(getattr(value, name)), name not in ("execute", "train"))
    )
    parts = [described(f"{path}.{name}", getattr(value, name)) for name in public]
    tables = [
        f"`{name}` has {', '.join(f'`{key}`' for key in getattr(value, name))}.\n"
        for name in names
        if name.isupper() and isinstance(getattr(value, name), dict) and name != "CATALOGUE"
    ]
    caption = (value.__doc__ or "").split("\n")[0]
    return "\n".join([f"# {path.replace('jaxdist', 'jd', 1)}\n\n{caption}\n", *tables, *parts])


def described(path: str, value: Any, *, indexed: bool = True) -> str:
    """The directive of Sphinx that shows a signature and a docstring."""
    options = "" if indexed else "   :no-index:\n"
    if inspect.isfunction(value):
        return AUTODOC.format(directive="autofunction", path=path, options=options)
    members = [
        name
        for name, member in vars(value).items()
        if not name.startswith("_")
        and (inspect.isfunction(member) or isinstance(member, property))
        and not (member.__doc__ or "").startswith("Deprecated")
    ]
    if members:
        options += f"   :members: {', '.join(members)}\n"
    return AUTODOC.format(directive="autoclass", path=path, options=options)


def index(modules: dict[str, ModuleType]) -> str:
    """The list of public modules."""
    rows = [
        f"| [`{path.replace('jaxdist', 'jd', 1)}`]({path}.md) | {(value.__doc__ or '').splitlines()[0]} |"
        for path, value in modules.items()
    ]
    pages = "\n".join(modules)
    return (
        "# Public names\n\n`import jaxdist as jd`. Methods have [pages of their own](../methods.md).\n\n"
        "| module | what it is |\n|---|---|\n" + "\n".join(rows) + "\n\n"
        f"```{{toctree}}\n:hidden:\n\n{pages}\n```\n"
    )


def commands() -> str:
    """The page of the commands of the shell, each with what `--help` prints."""
    parts = ["# Commands\n"]
    for name in main.COMMANDS:
        with contextlib.redirect_stdout(io.StringIO()) as printed, contextlib.suppress(SystemExit):
            main.main([name, "--help"])
        plain = re.sub(r"\x1b\[[\d;]*m", "", printed.getvalue())
        parts.append(f"## jaxdist {name}\n\n```text\n{plain.strip()}\n```\n")
    return "\n".join(parts)
