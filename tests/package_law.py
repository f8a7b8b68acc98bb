"""Which package may import which: the law, and the table of it that CONTRIBUTING shows."""

import ast
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]

# Lowest first: a package may import those named after it, its own modules, `deprecated`, `limits`, and
# nothing else of jaxdist.
PACKAGES: dict[str, str] = {
    "deprecated": "",
    "errors": "",
    "limits": "errors",
    "compat": "",
    "any_mesh": "",
    "arguments": "errors",
    "text_tables": "",
    "lazy_names": "",
    "keys": "errors arguments",
    "adapter": "errors keys",
    "storage": "errors compat",
    "reading": "errors storage",
    "topology": "errors arguments",
    "worker": "errors topology",
    "simulation": "errors reading keys arguments topology worker",
    "compress": "errors keys arguments worker",
    "mixing": "errors topology worker simulation compress",
    "reduction": "errors keys arguments worker simulation compress",
    "algorithms": "errors compat keys arguments topology worker simulation compress mixing reduction",
    "features": "errors keys arguments adapter worker simulation reduction algorithms",
    "audit": "errors text_tables",
    "models": "errors lazy_names",
    "data": "errors compat lazy_names arguments storage",
    "supervise": "errors compat storage",
    "processes": "errors compat supervise",
    "checkpoint": "errors compat any_mesh arguments storage supervise processes",
    "joint": "errors arguments compress topology algorithms storage processes checkpoint",
    "execution": "errors any_mesh keys adapter arguments topology worker simulation reduction algorithms "
    "features data processes",
    "testing": "errors compat any_mesh text_tables arguments topology worker compress reduction algorithms "
    "audit processes checkpoint execution",
    "plan": "errors text_tables topology simulation compress algorithms audit",
    "tasks": "errors lazy_names arguments adapter execution",
    "run": "errors compat any_mesh text_tables keys arguments reading topology worker simulation compress "
    "adapter reduction algorithms features "
    "execution audit plan data tasks storage supervise processes checkpoint joint",
    "fields": "errors text_tables arguments storage reading algorithms models data processes tasks",
    "templates": "",
    "cli": "errors compat worker adapter topology execution testing audit plan models data tasks storage "
    "supervise processes joint run",
    "__main__": "cli",
}


# The same inside of two packages. A module that stands directly in one of them belongs to it.
PARTS: dict[str, dict[str, str]] = {
    "run": {
        "run.writers": "",
        "run.record": "",
        "run.reports": "run.record",
        "run": "run.writers run.record",
        "run.jobs": "run run.record",
        "run.loop": "run run.writers run.record run.reports run.jobs",
        "run.sweeps": "run run.writers run.record run.reports run.loop",
    },
    "fields": {
        "fields.pictures": "",
        "fields.detection": "fields.pictures",
        "fields.generation": "fields.pictures",
        "fields.signals": "fields.pictures",
        "fields.tables": "",
        "fields.recommendation": "",
        "fields.text": "",
        "fields.sentiment": "fields.tables fields.text",
        "fields.translation": "fields.tables fields.text",
        "fields.speech": "fields.text",
        "fields.predictions": "fields.pictures fields.tables fields.text fields.translation fields.speech",
    },
}


def part_of(module: list[str]) -> str:
    """The part of `run` or `fields` to which a module or a name in it belongs; empty elsewhere.

    >>> part_of(["jaxdist", "run", "loop", "train"]), part_of(["jaxdist", "run", "experiment"])
    ('run.loop', 'run')
    """
    root, package = module[0], module[1:2]
    if root != "jaxdist" or not package or package[0] not in PARTS:
        return ""
    part = ".".join(module[1:3])
    return part if part in PARTS[package[0]] else package[0]


def caption(package: str) -> str:
    """The sentence with which a package, or a module beside the packages, begins."""
    path = ROOT.joinpath("jaxdist", *package.split("."))
    source = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    return (ast.get_docstring(ast.parse(source.read_text("utf-8"))) or "").splitlines()[0]


def table(law: dict[str, str] = PACKAGES) -> str:
    """A law as a Markdown table of CONTRIBUTING.md."""
    rows = [
        f"| {name} | {caption(name)} | {', '.join(x for x in may.split() if x != 'errors')} |"
        for name, may in law.items()
        if name != "__main__"
    ]
    return "\n".join(["| package | what it is | may import |", "|---|---|---|", *rows])
