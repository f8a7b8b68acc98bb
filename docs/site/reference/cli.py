"""The page of commands, from the signatures and docstrings that `--help` is made from."""

import inspect
import re
from collections.abc import Callable
from typing import Any, get_args

import signatures
from docstrings import items, paragraphs, prose, sections, summary, table

from jaxdist.cli import new, train
from jaxdist.cli.main import COMMANDS
from jaxdist.processes.supervise import schedulers

# The choices that a command computes, by command and parameter.
LISTED = {
    ("launch", "on"): schedulers.SCHEDULERS,
    ("new", "field"): new.FIELDS,
    ("train", "resume"): get_args(train.Resume),
}


def page() -> str:
    """The text of cli.md."""
    rows = [
        [f"[`{name}`](#jaxdist-{name})", prose(summary(command.__doc__))]
        for name, command in COMMANDS.items()
    ]
    introduction = f"""# Command line

Run `jaxdist COMMAND` or `python -m jaxdist COMMAND`. `jaxdist COMMAND --help` shows the same options as this
page, and `jaxdist --version` shows the version. Commands that take a config also accept
the options of [that config](configs.md). See also the [exit codes](exit_codes.md) and the
[environment variables](environment.md).

{table(["command", "purpose"], rows)}"""
    return "\n\n".join([introduction, *(section(*command) for command in COMMANDS.items())])


def section(name: str, command: Callable[..., Any]) -> str:
    """The usage, description and options of one command."""
    parts = sections(command.__doc__)
    descriptions = items(dict(parts)["Args"])
    runtime = inspect.signature(command).parameters
    usage, rows = [f"jaxdist {name}"], []
    for parameter in signatures.parameters(signatures.definition(command)):
        if parameter.name not in runtime or parameter.name == "arguments":
            continue
        default = runtime[parameter.name].default
        if runtime[parameter.name].kind is inspect.Parameter.POSITIONAL_ONLY:
            shown = parameter.name.upper().replace("_", "-")
            several = " ..." if "tuple[" in parameter.annotation else ""
            usage.append(f"[{shown}]" if parameter.default else shown + several)
        else:
            shown = flags(parameter)
        text = descriptions[parameter.name]
        if parameter.default and default is not False and default not in (None, ()):
            text += f" (default: `{default}`)"
        if re.search(r"Several|UseAppendAction", parameter.annotation):
            text += " (repeatable)"
        rows.append([f"`{shown}{choices(parameter, name)}`", prose(text)])
    usage += ["[OPTIONS]", *(["[CONFIG OPTIONS]"] if "arguments" in runtime else [])]
    return "\n\n".join(
        [
            f"## jaxdist {name}",
            paragraphs(parts[0][1]),
            f"```text\n{' '.join(usage)}\n```",
            table(["argument", "description"], rows),
        ]
    )


def flags(parameter: signatures.Parameter) -> str:
    """The flag of a keyword parameter and its aliases; the annotation may rename it."""
    renamed = re.search(r'\bname="([\w-]+)"', parameter.annotation)
    flag = "--" + (renamed[1] if renamed else parameter.name).replace("_", "-")
    return ", ".join([flag, *re.findall(r'"(--[\w-]+)"', parameter.annotation)])


def choices(parameter: signatures.Parameter, command: str = "") -> str:
    """The values that a parameter accepts, as ` {a,b}`; empty if it accepts any."""
    if parameter.annotation == "bool | None":
        return " {True,False}"
    if listed := LISTED.get((command, parameter.name)):
        return " {" + ",".join(listed) + "}"
    literal = re.match(r"Literal\[(.*?)\]", parameter.annotation)
    values = [x.strip('"') for x in re.findall(r'"[^"]*"|[\w.]+', literal[1])] if literal else []
    return " {" + ("|" if "," in values else ",").join(values) + "}" if values else ""
