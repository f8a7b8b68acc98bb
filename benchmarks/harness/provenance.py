"""Ties results to the code that made them, so that a change of the code never reuses an old result."""

import functools
import hashlib
import importlib.metadata
import json
import platform
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.run.config.recipes import format_flags

ROOT = Path(__file__).resolve().parents[2]
SOURCES = ("jaxdist", "configs", "benchmarks")


def list_versions() -> list[str]:
    """The versions of Python and of all installed packages."""
    packages = {f"{x.name}=={x.version}" for x in importlib.metadata.distributions()}
    return [platform.python_version(), *sorted(packages)]


def hash_sources() -> str:
    """A digest of the Python files as they are on the disk now."""
    digest = hashlib.sha256()
    for folder in SOURCES:
        for file in sorted((ROOT / folder).rglob("*.py")):
            digest.update(file.relative_to(ROOT).as_posix().encode())
            digest.update(hashlib.sha256(file.read_bytes()).digest())
    return digest.hexdigest()[:16]


@functools.cache
def identify_code() -> str:
    """A name for the sources and versions. It is made once, because a process keeps what it has imported."""
    return f"{hash_sources()}-{_hash_json(list_versions())}"


def describe_commit() -> str:
    """The commit of the checkout, and whether its sources or settings differ from it."""

    def run_git(*words: str) -> str:
        # Without --git-dir, git would describe any repository around an unpacked archive.
        command = ["git", "--git-dir=.git", *words]
        return subprocess.check_output(command, cwd=ROOT, text=True, stderr=subprocess.DEVNULL)

    try:
        commit = run_git("rev-parse", "--short", "HEAD").strip()
        changes = run_git("status", "--porcelain", "--", *SOURCES, ":!*.md")
    except OSError, subprocess.CalledProcessError:
        return "an unknown commit"
    if changes:
        return f"commit {commit} with uncommitted changes"
    return f"commit {commit}"


def load_or_run(folder: Path, run: Callable[..., Any], /, **options: Any) -> Any:
    """The result of `run(**options)`, which is called unless the folder has it for the same code.

    Raises:
      Refused: the sources have changed meanwhile, so a child process may have run other code.
    """
    code = identify_code()
    file = folder / code / f"{_hash_json(options)}.json"
    if not file.exists():
        print(f"running {format_flags(options)}", file=sys.stderr, flush=True)
        result = run(**options)
        if not code.startswith(hash_sources()):
            raise Refused(
                f"the code in {ROOT} changed during the measurement; repeat it in a separate checkout"
            )

        file.parent.mkdir(parents=True, exist_ok=True)
        file.with_suffix(".new").write_text(json.dumps([options, result]), "utf-8")
        file.with_suffix(".new").replace(file)
    return json.loads(file.read_text("utf-8"))[1]


def _hash_json(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]
