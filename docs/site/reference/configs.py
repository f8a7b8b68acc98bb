"""The page of configs: the first sentence of each."""

import ast
from pathlib import Path

import signatures
from docstrings import prose, summary, table


def page(folder: Path) -> str:
    """The text of configs.md, for the configs in a folder."""
    configs = [[_link(x, folder), _summary(x)] for x in sorted(folder.glob("*.py"))]
    studies = [[_link(x, folder), _summary(x)] for x in sorted(folder.glob("studies/*.py"))]
    return f"""# Configs

A config is a Python file with a function `experiment`, whose keyword arguments become command-line options:

```text
jaxdist train configs/digits_gossip.py --steps 800 --learning-rate 0.05
```

`jaxdist train CONFIG --help` lists its options with their defaults, and its docstring explains its data.
[configs/README.md](../../configs/README.md) says where to start, and has tuned options and results.

{table(["config", "what it trains"], configs)}

## Studies

A study is a script that compares several runs. Run it with `python configs/studies/NAME.py`.

{table(["study", "what it measures"], studies)}
"""


def _link(path: Path, folder: Path) -> str:
    return f"[{path.stem}](../../configs/{path.relative_to(folder).as_posix()})"


def _summary(path: Path) -> str:
    return prose(summary(ast.get_docstring(signatures.module_tree(path))))
