"""Draws random mutations of the core with the operators of mutmut.

mutmut's own runner is of no use here. It renames every function, which changes the digests of stored runs,
and it does not see what the processes of a test execute.
"""

import difflib
import random
from typing import NamedTuple

import libcst
from libcst.metadata import MetadataWrapper, PositionProvider
from mutmut.mutation.mutators import mutation_operators
from support.source_tree import ROOT

CORE = [
    *(f"{name}/**/*.py" for name in ("execution", "worker", "communication", "checkpoint")),
    *(f"run/{name}/**/*.py" for name in ("loop", "evaluation")),
    *(f"data/{name}/*.py" for name in ("adapters", "parallel")),
    "data/*.py",
]
DATA_SETS = {f"data/{name}.py" for name in ("digits", "digits_builder", "preparing", "tfds")}
# Most of these put None in place of a value or leave out an argument, and so crash wherever they run.
COARSE = {"assignment", "argument.removal", "lambda", "string.wrap"}
# A string is mutated once, and not also in its case.
SKIPPED = {"string.lower", "string.upper"}


class Mutation(NamedTuple):
    file: str  # relative to the package
    operator: str
    lines: range  # A test that can notice the mutation executes one of these.
    module: libcst.Module
    node: libcst.CSTNode
    replacement: libcst.CSTNode

    def apply(self):
        """The text of the mutated file."""
        return self.module.deep_replace(self.node, self.replacement).code

    def describe(self):
        """The changed lines, before and after."""
        lines = difflib.unified_diff(self.module.code.splitlines(), self.apply().splitlines(), n=0)
        return "\n".join(f"{x[0]} {x[1:].strip()}" for x in [*lines][2:] if x[0] in "+-")


class Collector(libcst.CSTVisitor):
    """Lists the mutations of the functions of a file, but not of their types or of prose."""

    METADATA_DEPENDENCIES = (PositionProvider,)

    def __init__(self, file, module):
        self.file, self.module = file, module
        self.ancestors, self.mutations = [], []

    def on_visit(self, node):
        self.ancestors.append(node)
        is_prose = isinstance(node, libcst.SimpleString) and " " in node.value
        if is_prose or isinstance(node, libcst.Annotation | libcst.Decorator):
            return False

        if any(isinstance(x, libcst.FunctionDef) for x in self.ancestors):
            self.mutations += [
                Mutation(self.file, name, self.find_lines(), self.module, node, replacement)
                for kind, name, mutate in mutation_operators
                if isinstance(node, kind) and name not in SKIPPED
                for replacement in mutate(node)
            ]
        return True

    def on_leave(self, original_node):
        self.ancestors.pop()

    def find_lines(self):
        """The lines of the statement around the current node; for a default, those of its function."""
        statement = next(x for x in self.ancestors[::-1] if isinstance(x, libcst.BaseStatement))
        position = self.get_metadata(PositionProvider, statement)
        return range(position.start.line, position.end.line + 1)


def list_mutations(file):
    wrapper = MetadataWrapper(libcst.parse_module((ROOT / "jaxdist" / file).read_text("utf-8")))
    collector = Collector(file, wrapper.module)
    wrapper.visit(collector)
    return collector.mutations


def draw(count, *, seed, subtle, patterns=None):
    """So many of all mutations of the core or of some files, each with the same probability."""
    package = ROOT / "jaxdist"
    files = {
        x.relative_to(package).as_posix()
        for pattern in patterns or CORE
        for x in package.glob(pattern)
    }
    mutations = [x for file in sorted(files - DATA_SETS) for x in list_mutations(file)]
    if subtle:
        mutations = [x for x in mutations if x.operator not in COARSE]
    print(f"Drawing {count} of {len(mutations):,} mutations with the seed {seed}.", flush=True)
    return random.Random(seed).sample(mutations, count)
