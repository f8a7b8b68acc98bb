"""Which package may import which; `tests/project/test_structure.py` enforces it."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

EVERYWHERE = (
    "data_versions",
    "deprecated",
    "error_texts",
    "limits",
    "patches",
    "result_warnings",
    "type_aliases",
)
# Lowest first: a package may import those named after it, its own modules and those of `EVERYWHERE`.
PACKAGES: dict[str, str] = {
    "deprecated": "",
    "errors": "",
    "error_texts": "",
    "patches": "",
    "type_aliases": "",
    "terminal": "",
    "result_warnings": "terminal",
    "limits": "errors",
    "data_versions": "errors",
    "compat": "",
    "any_mesh": "",
    "arguments": "errors",
    "notebooks": "",
    "text_tables": "notebooks",
    "lazy_names": "",
    "keys": "errors arguments",
    "jaxprs": "compat keys",
    "adapter": "errors keys",
    "storage": "errors compat terminal",
    "readers": "errors storage",
    "topology": "errors arguments",
    "worker": "errors jaxprs topology",
    "simulation": "errors readers keys arguments topology worker",
    "compress": "errors keys arguments worker",
    "mixing": "errors topology worker simulation compress",
    "reduction": "errors jaxprs keys arguments worker simulation compress",
    "algorithms": "errors jaxprs keys arguments topology worker simulation compress mixing reduction",
    "features": "errors keys arguments adapter worker simulation reduction algorithms",
    "audit": "errors jaxprs text_tables",
    "models": "errors any_mesh storage compat lazy_names worker",
    "data": "errors compat keys lazy_names arguments terminal storage",
    "dp_sgd": "errors storage data",
    "lifecycle": "errors compat terminal storage",
    "supervise": "errors terminal storage lifecycle",
    "processes": "errors compat keys lazy_names notebooks terminal lifecycle",
    "checkpoint": "errors compat keys any_mesh arguments storage lifecycle processes",
    "joint": "errors arguments compress topology algorithms storage processes checkpoint",
    "execution": "errors compat any_mesh keys adapter arguments topology worker simulation reduction "
    "dp_sgd jaxprs algorithms features audit data processes",
    "testing": "errors compat keys any_mesh text_tables arguments topology worker compress reduction "
    "algorithms audit processes checkpoint execution",
    "plan": "errors jaxprs text_tables topology simulation compress algorithms audit",
    "tasks": "errors lazy_names arguments adapter data execution",
    "fields": "errors terminal text_tables arguments storage readers algorithms models data processes "
    "execution tasks",
    "run": "errors compat any_mesh text_tables keys arguments readers topology worker simulation compress "
    "notebooks dp_sgd jaxprs adapter reduction algorithms features "
    "execution audit plan data tasks storage terminal lifecycle supervise processes checkpoint joint "
    "fields",
    "templates": "",
    "cli": "errors compat worker adapter topology execution testing audit plan models data tasks storage "
    "algorithms terminal text_tables lifecycle supervise processes joint run",
    "__main__": "processes cli",
}


# The same inside of two packages. Modules and packages that are not listed belong to their parent.
PARTS: dict[str, dict[str, str]] = {
    "run": {
        "run.writers": "",
        "run.record": "",
        "run.reports": "run.record",
        "run": "run.writers run.record",
        "run.loop": "run run.writers run.record run.reports",
        "run.joint": "run run.record run.reports run.loop",
        "run.privacy": "run run.loop run.joint",
        "run.entry": "run run.privacy run.record run.loop run.joint",
        "run.sweeps": "run run.writers run.record run.reports run.loop run.entry",
    },
    "fields": {
        "fields.images": "",
        "fields.detection": "fields.images",
        "fields.generation": "fields.images",
        "fields.signals": "fields.images",
        "fields.tables": "",
        "fields.recommendation": "",
        "fields.text": "",
        "fields.sentiment": "fields.tables fields.text",
        "fields.translation": "fields.tables fields.text",
        "fields.speech": "fields.text",
        "fields.predictions": "fields.images fields.tables fields.text fields.translation fields.speech",
    },
}


def part_of(module: list[str]) -> str:
    """The part of `run` or `fields` to which a module or a name in it belongs; empty elsewhere.

    >>> part_of(["jaxdist", "run", "loop", "tracker"]), part_of(["jaxdist", "run", "experiment"])
    ('run.loop', 'run')
    """
    root, package = module[0], module[1:2]
    if root != "jaxdist" or not package or package[0] not in PARTS:
        return ""
    part = ".".join(module[1:3])
    return part if part in PARTS[package[0]] else package[0]
