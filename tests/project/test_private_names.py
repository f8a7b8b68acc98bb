"""Only the functions of `jaxdist/utils/compat.py` use private names of other libraries."""

import ast
import re

import pytest
from support.source_tree import imports, name_of, parse, python_files, report, walk

# Documented names of Python that begin with an underscore.
OF_PYTHON = {"_replace", "_asdict", "_fields", "_make", "_exit", "_getframe", "_current_frames"}
PRIVATE_MODULE = re.compile(r"(?!jaxdist)(.*\._[a-z]|jax\.interpreters|jaxlib)")


def complaints(path, source):
    tree = parse(source)
    if path == "jaxdist/utils/compat.py":
        tree = ast.Module([x for x in tree.body if not isinstance(x, ast.FunctionDef)], [])
    used = [(line, name) for line, name in imports(path, tree) if PRIVATE_MODULE.match(name)]
    attributes = [node for node in walk(tree) if isinstance(node, ast.Attribute)]
    allowed = OF_PYTHON | {node.attr for node in attributes if name_of(node.value) == "self"}
    used += [(x.lineno, x.attr) for x in attributes if re.match("_[a-z]", x.attr)]
    return [
        f"{path}:{line}: {name} is private: find it in a function of jaxdist/utils/compat.py, with a fallback"
        for line, name in used
        if name not in allowed
    ]


def test_no_other_module_uses_a_private_name():
    report([x for path, text in python_files("jaxdist").items() for x in complaints(path, text)])


@pytest.mark.parametrize(
    ("path", "source"),
    [
        ("jaxdist/checkpoint/writing.py", "def f():\n    from jax._src import distributed"),
        ("jaxdist/utils/compat.py", "from jax.interpreters import partial_eval"),
        ("jaxdist/data/stream.py", "dataset._batch_size"),
    ],
)
def test_a_private_name_is_noticed(path, source):
    assert complaints(path, source)
