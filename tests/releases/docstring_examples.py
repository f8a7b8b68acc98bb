"""Runs the examples that the docstrings of a release showed: they still run, and print the same.

    python tests/releases/docstring_examples.py COMMIT [--record]

What is still in its docstring is left out, for the doctests run it. So are errors, whose texts may change.
`--record` writes the examples of the installed jaxdist to `docstrings/COMMIT.json`.
"""

import contextlib
import doctest
import functools
import io
import json
import os
import sys
import warnings
from pathlib import Path
from typing import Any

os.environ.update(JAX_PLATFORMS="cpu", NPROC="8")

import jax
import jax.numpy as jnp
import numpy as np
import optax
from interface import walk

import jaxdist as jd

jax.config.update("jax_num_cpu_devices", 4)  # A forked process has imported JAX already.

STORED = Path(__file__).with_name("docstrings")
FLAGS = doctest.NORMALIZE_WHITESPACE | doctest.ELLIPSIS
# Its example catches an error and prints the text.
PRINTS_AN_ERROR = "jd.Refused"
Examples = list[list[Any]]


def lookup(name: str) -> Any:
    """The value of a public name such as `jd.topology.ring`."""
    return functools.reduce(lambda x, part: getattr(x, part, None), name.split(".")[1:], jd)


def shown(name: str) -> Examples:
    """The examples in the docstring of a name, each as its source, its output and its error."""
    text = getattr(lookup(name), "__doc__", None)
    examples = doctest.DocTestParser().get_examples(text if isinstance(text, str) else "")
    return [[x.source, x.want, x.exc_msg] for x in examples]


def failures(name: str, examples: Examples) -> str:
    """Runs examples with the names that their reader has imported; what went wrong, or nothing."""
    parent = lookup(name.rpartition(".")[0])
    beside = {} if parent is jd else {x: getattr(parent, x) for x in dir(parent) if x[0] != "_"}
    usual = {"jd": jd, "jax": jax, "jnp": jnp, "np": np, "optax": optax, "Path": Path}
    names = {**beside, name.rpartition(".")[2]: lookup(name), **usual, "__name__": "__main__"}
    test = doctest.DocTest([doctest.Example(*x) for x in examples], names, name, None, 0, None)
    report = io.StringIO()
    doctest.DocTestRunner(verbose=False, optionflags=FLAGS).run(test, out=report.write)
    return report.getvalue()


def record(version: str) -> None:
    """Writes the examples of all public names, each once, that run with these imports."""
    listed: dict[str, Examples] = {}
    for name in walk("jd", jd, {}):
        examples = shown(name)
        if examples and examples not in listed.values() and not failures(name, examples):
            listed[name] = examples
    STORED.mkdir(exist_ok=True)
    (STORED / f"{version}.json").write_text(json.dumps(listed, indent=0) + "\n", "utf-8")


if __name__ == "__main__":
    warnings.filterwarnings("ignore", category=DeprecationWarning)
    version, *options = sys.argv[1:]
    if options:
        sys.exit(record(version))
    stored = json.loads((STORED / f"{version}.json").read_text("utf-8"))
    changed = {
        name: [x for x in examples if not x[2]]
        for name, examples in stored.items()
        if examples != shown(name) and name != PRINTS_AN_ERROR
    }
    with contextlib.redirect_stderr(sys.stdout):
        wrong = [
            report for name, examples in changed.items() if (report := failures(name, examples))
        ]
    print(*wrong, f"{len(wrong)} of {len(changed)} fail, {len(stored)} are stored", sep="\n")
