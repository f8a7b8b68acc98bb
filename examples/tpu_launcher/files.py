"""Chooses the files that the hosts get, and the command that they run."""

import argparse
import hashlib
import io
import os
import re
import runpy
import tarfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# These are in the home folder of each host. jaxdist/processes/supervise/detached_job.py uses the same names.
CHECKOUT = "jaxdist-checkout"
ARCHIVE = "jaxdist-checkout.tar.gz"
TOKEN = "jaxdist-hf-token"
USER_FOLDER = "user"  # in the checkout, for a program from elsewhere


def is_url(workdir: str | None) -> bool:
    """Whether a run folder is in a bucket."""
    return workdir is not None and "://" in workdir


def make_remote_command(options: argparse.Namespace) -> list[str]:
    """The command that every host runs in its checkout."""
    if options.script:
        return ["python", name_on_host(options.script), *options.rest]
    if options.doctor:
        checkpoints = ["--checkpoints", options.workdir] if options.workdir else []
        return ["jaxdist", "doctor", "--train", *checkpoints, *options.rest]
    config = name_on_host(options.config)
    return ["jaxdist", "train", config, "--workdir", options.workdir, *options.rest]


def find_program(name: str) -> Path:
    """The absolute path of a script or a config, which may also be named relative to the checkout."""
    return Path(name).resolve() if os.path.exists(name) else ROOT / name


def is_in_checkout(options: argparse.Namespace) -> bool:
    """Whether the job's program is part of the checkout."""
    return options.doctor or find_program(options.script or options.config).is_relative_to(ROOT)


def choose_remote_folder(options: argparse.Namespace) -> str:
    """The working directory of the job, which stands for the checkout or for the folder of the program."""
    return CHECKOUT if is_in_checkout(options) else f"{CHECKOUT}/{USER_FOLDER}"


def name_on_host(name: str) -> str:
    """The path of a script or a config in the working directory of the job."""
    file = find_program(name)
    return file.relative_to(ROOT).as_posix() if file.is_relative_to(ROOT) else file.name


def list_files_to_send(options: argparse.Namespace) -> dict[str, Path]:
    """The files that the hosts get, by their path in the checkout there."""
    files = [file for file in ROOT.iterdir() if file.suffix in (".md", ".py", ".toml", ".txt")]
    files += ROOT.glob("LICENSE*")
    for folder in ("jaxdist", "configs", "examples", "benchmarks"):
        files += (file for file in (ROOT / folder).rglob("*") if "__pycache__" not in file.parts)
    by_name = {file.relative_to(ROOT).as_posix(): file for file in sorted(files) if file.is_file()}
    if options.doctor:
        return by_name

    program = find_program(options.script or options.config)
    place = program.parent.relative_to(ROOT) if is_in_checkout(options) else Path(USER_FOLDER)
    for file in list_own_code(program):
        by_name[(place / file.relative_to(program.parent)).as_posix()] = file
    return by_name


def add_commit(archive: tarfile.TarFile) -> None:
    """Adds the file from which `jaxdist doctor` reads the commit, because the hosts get no repository."""
    module = runpy.run_path(str(ROOT / "jaxdist" / "utils" / "source_commit.py"))
    commit = module["find_commit"]().encode()
    entry = tarfile.TarInfo(module["STAMP"])
    entry.size = len(commit)
    archive.addfile(entry, io.BytesIO(commit))


def list_own_code(program: Path) -> list[Path]:
    """A program, the Python files next to it, and those in the folders there that any of them imports."""
    files = {file for file in [program, *program.parent.glob("*.py")] if file.is_file()}
    unread = list(files)
    while unread:
        text = unread.pop().read_text(errors="replace")
        for package in re.findall(r"(?m)^\s*(?:from|import)\s+(\w+)", text):
            folder = program.parent / package
            if folder.is_dir() and not ROOT.is_relative_to(folder):
                new_files = set(folder.rglob("*.py")) - files
                files |= new_files
                unread += new_files
    return sorted(files)


def digest_files(files: dict[str, Path], data: list[str]) -> str:
    """Changes with the content of the code, and with the size or the time of a file of data."""
    digest = hashlib.sha256()
    for name, file in files.items():
        digest.update(os.fsencode(name) + file.read_bytes())
    for path in map(Path, data):
        for file in filter(Path.is_file, [path, *sorted(path.rglob("*"))]):
            digest.update(
                os.fsencode(f"{file.name} {file.stat().st_size} {file.stat().st_mtime_ns}")
            )
    return digest.hexdigest()[:12]


def read_hf_token() -> str:
    """The token that the clients of Hugging Face would use on this machine; empty if there is none."""
    cache = os.environ.get("XDG_CACHE_HOME", "~/.cache")
    home = os.environ.get("HF_HOME", f"{cache}/huggingface")
    file = Path(os.environ.get("HF_TOKEN_PATH", f"{home}/token")).expanduser()
    return os.environ.get("HF_TOKEN") or (file.read_text().strip() if file.exists() else "")
