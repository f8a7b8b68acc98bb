"""Every public name can be the first that a program uses."""

import ast
import subprocess
import sys
from pathlib import Path

import first_use
import pytest

import jaxdist

STUB = ast.parse(Path(jaxdist.__file__).with_suffix(".pyi").read_text("utf-8"))
# Modules of packages: a package has such an attribute only after something has imported it.
MODULES = [
    name.name
    for node in STUB.body
    if isinstance(node, ast.ImportFrom) and node.module
    for name in node.names
    if isinstance(getattr(jaxdist, name.name), type(jaxdist))
]


@pytest.mark.medium
@pytest.mark.parametrize(
    "names",
    [
        pytest.param(MODULES, id="modules"),
        *(
            pytest.param(first_use.names()[i::8], id=f"part {i}", marks=pytest.mark.slow)
            for i in range(8)
        ),
    ],
)
def test_a_name_can_be_used_first(names):
    script = Path(__file__).with_name("first_use.py")
    ran = subprocess.run([sys.executable, script, *names], capture_output=True, text=True)
    assert ran.stdout.startswith("0 of "), ran.stdout + ran.stderr
