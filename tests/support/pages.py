"""Reads the code blocks of a page of the manual, runs them as a user would, and compares their outputs."""

import importlib.util
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import jax
import matplotlib
import pytest

from support.source_tree import ROOT

FENCED = re.compile(r"(?:<!-- test: ([^\n]*) -->\n)?^```(\w*)\n(.*?)^```", re.DOTALL | re.MULTILINE)
NUMBER = r"\d[\d,]*(?:\.\d+)?(?:e[-+]?\d+)?"
END = "end of block"
# The programs are tiny, so most of their time would go into optimizing them.
QUICK = "--xla_backend_optimization_level=0 --xla_llvm_disable_expensive_passes=true"
QUICK += " --xla_cpu_parallel_codegen_split_count=1"


class Block(NamedTuple):
    """A block of code, the note for the test above it, and the output that the page shows below it."""

    language: str
    code: str
    note: str
    shown: str

    @property
    def is_tested(self) -> bool:
        """Whether the block is run or saved, with the packages that are installed."""
        if self.note.startswith("needs "):
            return importlib.util.find_spec(self.note.removeprefix("needs ")) is not None
        if self.language == "python":
            return not self.note.startswith("skip")
        return self.note == "run" or self.note.startswith("save as ")


def blocks(page: str) -> list[Block]:
    """The Python and shell blocks of a page, and the files that it saves."""
    fenced = [*FENCED.findall(page), ("", "", "")]
    return [
        Block(language, code, note, after[2] if after[1] == "text" else "")
        for (note, language, code), after in pairwise(fenced)
        if language in ("python", "bash") or note.startswith("save as ")
    ]


def sections(page: str) -> list[str]:
    """The titles of a page and of its sections."""
    return re.findall(r"^#+ (.*)$", FENCED.sub("", page), re.MULTILINE)


def printed(folder: Path, *command: str, shares_programs: bool = False) -> str:
    """What a command prints in a folder, as for a user: with one device, and `jaxdist` installed."""
    programs = folder / "bin"
    programs.mkdir(exist_ok=True)
    for name, arguments in {"jaxdist": "-m jaxdist", "python": ""}.items():
        (programs / name).write_text(f'#!/bin/sh\nexec {sys.executable} {arguments} "$@"\n')
        (programs / name).chmod(0o755)
    environment = {
        "PATH": f"{programs}:{os.environ['PATH']}",
        "PYTHONPATH": str(ROOT),
        "PYTHONWARNINGS": "error::DeprecationWarning:__main__",  # a page shows no deprecated call
        "JAX_PLATFORMS": "cpu",
        "XLA_FLAGS": QUICK,
        "OPENBLAS_NUM_THREADS": "1",
        "NO_GCE_CHECK": "true",
        "HOME": str(folder),
        "MPLCONFIGDIR": matplotlib.get_cachedir(),  # or it would list all fonts again
    }
    if shares_programs:
        environment["JAX_COMPILATION_CACHE_DIR"] = jax.config.values["jax_compilation_cache_dir"]
        environment["JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"] = "0"
    result = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def outputs(page: str, folder: Path) -> Iterator[tuple[Block, str]]:
    """Runs a page in a folder, and yields each block with what it printed."""
    program: list[Block] = []

    def run(code: str, *command: str) -> str:
        # Processes on CPUs that work together hang if only some of them find a program in the cache.
        return printed(folder, *command, shares_programs="launch" not in code)

    def finish_program() -> Iterator[tuple[Block, str]]:
        if program:
            source = f"\nprint({END!r})\n".join(block.code for block in program)
            (folder / "page.py").write_text(source, "utf-8")
            parts = run(source, sys.executable, "page.py").split(f"{END}\n")
            yield from zip(program, parts, strict=True)
            program.clear()

    for block in (block for block in blocks(page) if block.is_tested):
        if block.note in ("run", "new program"):
            yield from finish_program()
        if block.note == "run":
            yield block, run(block.code, "bash", "-euo", "pipefail", "-c", block.code)
        elif block.note.startswith("save as "):
            (folder / block.note.removeprefix("save as ")).write_text(block.code, "utf-8")
        else:
            program.append(block)
    yield from finish_program()


def assert_shown(output: str, shown: str) -> None:
    """Each line of the page was printed; losses may differ a little, as they depend on the CPU."""
    # The last column of a comparison is the time that a run took.
    lines = [re.sub(r"^(runs/.*) [\d.]+$", r"\1", line) for line in output.splitlines()]
    for line in shown.splitlines():
        expected = re.sub(r"^(runs/.*) [\d.]+$", r"\1", line)
        assert any(is_close(candidate, expected) for candidate in lines), (
            f"{line!r} not in {output}"
        )


def is_close(line: str, expected: str) -> bool:
    """Whether two lines have the same words, and about the same numbers."""
    if re.sub(NUMBER, "#", line).split() != re.sub(NUMBER, "#", expected).split():
        return False
    left, right = (
        [float(number.replace(",", "")) for number in re.findall(NUMBER, text)]
        for text in (line, expected)
    )
    return left == pytest.approx(right, rel=0.01, abs=0.03)
