"""The API reference: an index, a page for each public module, and one for each family of algorithms."""

import ast
import functools
import inspect
import re
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import signatures
from catalogue import CATALOGUE, FAMILIES, Family
from docstrings import bullets, markdown, prose, summary, table

import jaxdist as jd
from jaxdist.run.loop.outcome import Outcome
from jaxdist.run.reports.compared_runs import Comparison

# These lead their page.
FIRST = ("train", "Experiment", "execute", "Trainer", "State", "load_model", "Joint", "Site")
# The names that most programs need, with which the index begins.
ESSENTIALS = {
    "A run": "train Experiment Execution tasks.Task early_stopping load_model replay",
    "Data and evaluation": "data.Stream data.split.iid data.from_iterable tasks.evaluation.mean",
    "Your own loop": "execute Trainer State make_mesh data.shard_batch checkpoint.save checkpoint.restore",
    "The usual algorithms": "all_reduce diloco streaming_diloco federated gossip topology.ring",
    "Results": "sweep compare load_history",
    "Sites and privacy": "Joint Site DPSGD",
}


def pages() -> dict[str, str]:
    """All pages of the API, by their paths."""
    modules = dict(public_modules("jd", jd))
    return {
        "api.md": index(modules),
        **{f"api/{name}.md": family_page(family) for name, family in FAMILIES.items()},
        **{page_of(path): module_page(path, module) for path, module in modules.items()},
    }


def public_modules(path: str, module: ModuleType) -> Iterator[tuple[str, ModuleType]]:
    """A module and all modules that it exports, each with the path that a user writes."""
    yield path, module
    for name in exported(module):
        if inspect.ismodule(below := getattr(module, name)):
            yield from public_modules(f"{path}.{name}", below)


def exported(module: ModuleType) -> list[str]:
    """The public names of a module."""
    return sorted(module.__all__)


def members(module: ModuleType) -> dict[str, Any]:
    """The public functions of a module, followed by its public classes."""
    values = {name: getattr(module, name) for name in exported(module)}
    public = [
        (name, value) for name, value in values.items() if _module_of(value).startswith("jaxdist")
    ]
    return dict(sorted(public, key=lambda x: inspect.isclass(x[1])))


def _module_of(value: Any) -> str:
    value = inspect.unwrap(value) if callable(value) else value  # such as a cached function
    return value.__module__ if inspect.isfunction(value) or inspect.isclass(value) else ""


def page_of(path: str) -> str:
    """The page of a module such as `jd.topology`."""
    return f"api/{path.partition('.')[2] or 'jaxdist'}.md"


def heading(path: str) -> str:
    """The heading of a name. Anchors ignore case, so a class is told apart from a function of its name."""
    module, _, name = path.rpartition(".")
    parent = functools.reduce(getattr, module.split(".")[1:], jd)
    is_ambiguous = name != name.lower() and name.lower() in members(parent)
    return f"{path} class" if is_ambiguous else path


def anchor(path: str) -> str:
    """The anchor of the heading of a name such as `jd.topology.ring`."""
    return "#" + heading(path).replace(".", "").replace(" ", "-").lower()


def link(path: str) -> str:
    """A link to a public name, from a page that is directly in docs/reference."""
    module, _, name = path.rpartition(".")
    families = [x for x, family in FAMILIES.items() if module == "jd" and name in family.entries]
    page = f"api/{families[0]}.md" if families else page_of(module)
    return f"[`{path}`]({page}{anchor(path)})"


def index(modules: dict[str, ModuleType]) -> str:
    """The list of all public modules and of the names in them."""
    essentials = " ".join(ESSENTIALS.values()).split()
    sections = "\n\n".join(_list_names(title, names.split()) for title, names in ESSENTIALS.items())
    names = [
        [link(f"jd.{x}"), prose(summary(value.__doc__))]
        for x, value in _on_jd().items()
        if x not in essentials
    ]
    families = [
        [f"[{family.title}](api/{name}.md)", ", ".join(link(f"jd.{x}") for x in family.entries)]
        for name, family in FAMILIES.items()
    ]
    rows = [
        [f"[`{path}`]({page_of(path)})", prose(summary(module.__doc__))]
        for path, module in modules.items()
        if module is not jd
    ]
    return f"""# API

All names are reached through `import jaxdist as jd`, or as in `from jaxdist import metrics`.
These pages show the same text as `help(jd.execute)`.
The {len(essentials)} names that most programs need come first. Start with {link("jd.Experiment")} and
{link("jd.train")}, and use {link("jd.execute")} only if you need your own loop.

{sections}

## All algorithms

[Algorithms](algorithms.md) compares them and lists their papers.

{table(["family", "algorithms"], families)}

## Modules

{table(["module", "purpose"], rows)}

## Other names on `jd`

{table(["name", "purpose"], names)}
"""


def _list_names(title: str, names: list[str]) -> str:
    values = [functools.reduce(getattr, name.split("."), jd) for name in names]
    rows = [
        [link(f"jd.{name}"), prose(summary(x.__doc__))]
        for name, x in zip(names, values, strict=True)
    ]
    return f"## {title}\n\n{table(['name', 'purpose'], rows)}"


def _on_jd() -> dict[str, Any]:
    public = members(jd)
    return {name: public[name] for name in (*FIRST, *public) if name not in CATALOGUE}


def module_page(path: str, module: ModuleType) -> str:
    """The page of a module: its docstring, and its functions and classes other than algorithms."""
    public = _on_jd() if module is jd else members(module)
    constants = [
        f"`{path}.{name}` has the keys {', '.join(f'`{key}`' for key in value)}."
        for name in exported(module)
        if name.isupper() and isinstance(value := getattr(module, name), dict)
    ]
    described = {f"{path}.{name}": entry(f"{path}.{name}", x) for name, x in public.items()}
    return _page(path, [markdown(module.__doc__), *constants], described)


def family_page(family: Family) -> str:
    """The page of a family: each algorithm with an overview, its docstring and the classes of its state."""
    described = {}
    for name, row in family.entries.items():
        overview = [
            f"**Use it for:** {prose(row.when)}",
            f"**Update:** `{row.rule.replace('`', '')}`",
            f"**Shared state:** {prose(row.shared)}",
            f"**State of each worker:** {prose(row.local)}",
            f"**Each worker sends:** {prose(row.sends)}",
        ]
        source = inspect.getmodule(row.make)
        assert source is not None
        # A state class that only another algorithm of the same module names belongs to that one.
        others = [x.make for x in family.entries.values() if inspect.getmodule(x.make) is source]
        foreign = {word for make in others for word in re.findall(r"\w+", inspect.getsource(make))}
        foreign -= {*re.findall(r"\w+", inspect.getsource(row.make))}
        states = [
            f"**State class `{label}`**\n\n{markdown(value.__doc__)}"
            for label, value in sorted(vars(source).items())
            if hasattr(value, "_fields")
            and value.__module__ == source.__name__
            and not label.startswith("_")
            and label not in foreign
        ]
        text = entry(f"jd.{name}", row.make, overview=bullets(overview))
        described[f"jd.{name}"] = "\n\n".join([text, *states])
    return _page(f"{family.title} algorithms", [family.about], described)


def _page(title: str, introduction: list[str], described: dict[str, str]) -> str:
    links = (f"[`{path.rpartition('.')[2]}`]({anchor(path)})" for path in described)
    contents = " · ".join(["[API index](../api.md)", *links])
    return "\n\n".join([f"# {title}", *introduction, contents, *described.values()])


def entry(path: str, value: Any, *, overview: str = "") -> str:
    """The section of a function or a class: its signature, its docstring and its public methods."""
    node = signatures.definition(value)
    parts = [f"## {heading(path)}", _signature(path, node, value), overview]
    parts.append(markdown(value.__doc__))
    for method in node.body if isinstance(node, ast.ClassDef) else ():
        if not isinstance(method, ast.FunctionDef) or method.name.startswith("_"):
            continue
        text = ast.get_docstring(method) or ""
        is_property = any("property" in ast.unparse(x) for x in method.decorator_list)
        signature = "" if is_property else _signature(method.name, method, value)
        parts += [f"### {node.name}.{method.name}", signature, markdown(text)]
    return "\n\n".join(filter(None, parts))


def _signature(path: str, node: signatures.Definition, owner: Any) -> str:
    """A signature, and links to the public classes that it names in the module of `owner`."""
    text, links = signatures.signature(path, node), {}
    for name in re.findall(r"[\w.]+", text.partition("(")[2]):
        value = inspect.getmodule(owner)
        for part in name.split("."):
            value = getattr(value, part, None)
        if inspect.isclass(value) and value is not owner and value in _class_links():
            links[value] = _class_links()[value]
    types = f"\n\n**Types:** {', '.join(links.values())}" if links else ""
    return f"```py\n{text}\n```{types}"


@functools.cache
def _class_links() -> dict[type, str]:
    """The link to each public class, from a page in docs/reference/api."""
    links: dict[type, str] = {
        Outcome: "[`Outcome`](../../reference/evaluation_reference.md#the-result-of-a-run)"
    }
    links[Comparison] = "[`Comparison`](../../training/comparing.md#the-comparison-and-its-report)"
    for path, module in public_modules("jd", jd):
        for name, value in members(module).items():
            if inspect.isclass(value):
                links.setdefault(value, link(f"{path}.{name}").replace("](api/", "]("))
    return links
