"""The page of configs: the first sentence and the options of each."""

import ast
import inspect
import runpy
from pathlib import Path
from typing import Literal, get_args, get_origin

import signatures
from docstrings import prose, summary, table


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
    function = runpy.run_path(str(path))["experiment"]
    parameters = inspect.signature(function, eval_str=True).parameters
    return ", ".join(_format_option(name, x) for name, x in parameters.items())


def _format_option(name: str, parameter: inspect.Parameter) -> str:
    flag = name.replace("_", "-")
    if parameter.annotation is bool:
        return f"`--no-{flag}`" if parameter.default else f"`--{flag}`"

    values = parameter.default if isinstance(parameter.default, tuple) else [parameter.default]
    defaults = [str(value) for value in values if value not in (None, "")]
    usage = f"`--{' '.join([flag, *defaults])}`"

    types = [parameter.annotation, *get_args(parameter.annotation)]
    choices = [str(choice) for x in types if get_origin(x) is Literal for choice in get_args(x)]
    others = ", ".join(choice for choice in choices if choice not in defaults)
    if not others:
        return usage
    return f"{usage} (or {others})" if defaults else f"{usage} ({others})"


def _link(path: Path, folder: Path) -> str:
    return f"[{path.stem}](../../configs/{path.relative_to(folder).as_posix()})"


def _summary(path: Path) -> str:
    return prose(summary(ast.get_docstring(signatures.module_tree(path))))
