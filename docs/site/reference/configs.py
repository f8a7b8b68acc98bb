"""The page of configs: the first sentence and the options of each, read without importing it."""

import ast
from pathlib import Path

import signatures
from docstrings import prose, summary, table

from reference import cli


def page(folder: Path) -> str:
    """The text of configs.md, for the configs in a folder."""
    configs = [[_link(x, folder), _summary(x), options(x)] for x in sorted(folder.glob("*.py"))]
    studies = [[_link(x, folder), _summary(x)] for x in sorted(folder.glob("studies/*.py"))]
    return f"""# Configs

A config is a Python file with a function `experiment`, whose keyword arguments become command-line options:

```text
jaxdist train configs/digits_gossip.py --steps 800 --learning-rate 0.05
```

The table shows each option with its default, if it has one. The docstring of a config explains its data and
its options, and [configs/README.md](../../configs/README.md) has the measured results.

{table(["config", "what it trains", "options"], configs)}

## Studies

A study is a script that compares several runs. Run it with `python configs/studies/NAME.py`.

{table(["study", "what it measures"], studies)}
"""


def options(path: Path) -> str:
    """The options of a config with their defaults and choices."""
    statements = signatures.module_tree(path).body
    function = next(
        x for x in statements if isinstance(x, ast.FunctionDef) and x.name == "experiment"
    )
    return ", ".join(_option(x) for x in signatures.parameters(function) if x.name.isidentifier())


def _option(parameter: signatures.Parameter) -> str:
    flag, choices = cli.flags(parameter), cli.choices(parameter).strip(" {}").split(",")
    # These flags have a second name; see `command_line.ALIASES`.
    flag = {"--job": "--site", "--jobs": "--sites", "--method": "--algorithm"}.get(flag, flag)
    default = parameter.default
    if parameter.annotation == "bool":
        return f"`{flag.replace('--', '--no-') if default == 'True' else flag}`"
    if default.startswith("("):
        default = " ".join(map(str, ast.literal_eval(default)))
    default = "" if default == "None" else default.strip('"')
    others = [choice for choice in choices if choice and choice != default]
    listed = f" ({'or ' if default else ''}{', '.join(others)})" if others else ""
    return f"`{f'{flag} {default}'.strip()}`{listed}"


def _link(path: Path, folder: Path) -> str:
    return f"[{path.stem}](../../configs/{path.relative_to(folder).as_posix()})"


def _summary(path: Path) -> str:
    return prose(summary(ast.get_docstring(signatures.module_tree(path))))
