"""What files, folders and the environment may not do: run code, leak secrets, open ports."""

import ast
import json
import os
import re
import stat

import jax
import numpy as np
import pytest
import runs

from jaxdist import checkpoint
from jaxdist.cli import doctor_host, main
from jaxdist.data import check_batch, preparing
from jaxdist.processes import coordinator, folder_lock
from jaxdist.run.config import config_file
from jaxdist.run.record import run_folder

SECRET = "not-to-be-seen-7c1"


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """A finished run, in whose environment there was a secret."""
    folder = tmp_path_factory.mktemp("finished")
    config = runs.small(folder)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("WANDB_API_KEY", SECRET)
        patch.setenv("MY_TOKEN", SECRET)
        code = main.main(["train", config, "--steps", "2", "--workdir", str(folder / "run")])
    assert code == 0
    return config, folder / "run"


@pytest.mark.medium
def test_no_file_of_a_run_holds_what_the_environment_held(finished):
    _, folder = finished
    held = {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}
    assert {folder / run_folder.RECORD, folder / run_folder.SOURCE} < set(held)
    assert not [file for file, data in held.items() if SECRET.encode() in data]


def test_doctor_shows_named_variables_only(monkeypatch, tmp_path):
    assert not [name for name in doctor_host.VARIABLES if re.search("KEY|TOKEN|SECRET|PASS", name)]
    monkeypatch.setenv("MY_TOKEN", SECRET)
    monkeypatch.setattr(preparing, "reachable", lambda *host, **named: False)
    shown = dict(doctor_host.examine(tmp_path))
    assert shown["NPROC"] == os.environ["NPROC"]
    assert SECRET not in str(shown)


def test_the_text_in_a_run_folder_is_never_run(finished, tmp_path):
    _, folder = finished
    copy = folder / run_folder.SOURCE
    text = copy.read_text()
    trap = tmp_path / "trap"
    copy.write_text(f"open({str(trap)!r}, 'w')\n")
    config_file.read_recorded(folder)
    assert main.main(["eval", str(folder)]) == 0
    copy.write_text(text)
    assert not trap.exists()


@pytest.mark.parametrize(
    "record",
    [
        "[]",
        "{}",
        "__import__('os').mkdir('x')",
        "!!python/object/apply:os.mkdir [x]",
        "\0" * 10,
        "[" * 100_000,
        " " * 2**24 + "{}",
        '{"config": "nowhere.py", "keywords": {"__class__": 1}, "source": ""}',
    ],
)
def test_an_invalid_record_gives_a_one_line_error(tmp_path, capsys, monkeypatch, record):
    monkeypatch.chdir(tmp_path)
    (tmp_path / run_folder.RECORD).write_text(record)
    assert main.main(["eval", str(tmp_path)]) == 2
    assert capsys.readouterr().err.count("\n") == 1
    assert [p.name for p in tmp_path.iterdir()] == [run_folder.RECORD]


def test_only_the_owner_may_write_to_the_lock(tmp_path):
    with folder_lock.lock_folder(tmp_path):
        assert stat.S_IMODE((tmp_path / folder_lock.LOCK).stat().st_mode) == 0o600


@pytest.mark.parametrize(
    ("address", "bound"),
    [("127.0.0.1:8476", "127.0.0.1:8476"), ("localhost:1", "localhost:1"), ("10.0.0.1:8476", None)],
)
def test_a_coordinator_on_loopback_listens_there_only(monkeypatch, address, bound):
    given = {}
    monkeypatch.setenv("JAX_COORDINATOR_ADDRESS", address)
    monkeypatch.setattr(jax.distributed, "initialize", lambda **named: given.update(named))
    coordinator.join()
    assert given["coordinator_bind_address"] == bound


FORBIDDEN = {
    "start_server",
    "serve_forever",
    "listen",
    "TCPServer",
    "HTTPServer",
    "ThreadingHTTPServer",
}
FORBIDDEN |= {"system", "popen", "getoutput", "getstatusoutput"}


def ports_and_shells(source):
    """The lines of a program that name what opens a port or a shell, whatever it is called there."""
    for node in ast.walk(ast.parse(source)):
        names = {x.name for x in node.names} if isinstance(node, ast.ImportFrom) else set()
        if isinstance(getattr(node, "ctx", None), ast.Load):
            names = {getattr(node, "attr", getattr(node, "id", ""))}
        wrong = bool(names & FORBIDDEN) or (isinstance(node, ast.keyword) and node.arg == "shell")
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("create_server"):
            wrong = "'127.0.0.1'" not in ast.unparse(node)
        if wrong:
            yield node.lineno


@pytest.mark.slow
@pytest.mark.essential
def test_only_the_option_http_opens_a_port_and_nothing_starts_a_shell():
    """`--http` serves a page or numbers, on loopback unless told otherwise (tests/cli/test_watch.py)."""
    files = sorted((runs.ROOT / "jaxdist").rglob("*.py"))
    assert coordinator.__file__ in map(str, files), "the package is not where it is looked for"
    openings = {
        file.relative_to(runs.ROOT / "jaxdist").as_posix(): lines
        for file in files
        if (lines := list(ports_and_shells(file.read_text("utf-8"))))
    }
    assert openings.keys() == {
        "cli/watch.py",
        "processes/supervise/health.py",
        "processes/supervise/server.py",
    }, openings


@pytest.mark.parametrize(
    "source",
    [
        "server.listen()",
        "asyncio.start_server(answer)",
        "socket.create_server(('', 80))",
        "HTTPServer(address, handler).serve_forever()",
        "run = os.system\nrun(text)",
        "from os import popen as run",
        "subprocess.run(text, shell=True)",
    ],
)
def test_a_port_or_a_shell_would_be_seen(source):
    assert list(ports_and_shells(source))


@pytest.fixture
def inside(tmp_path):
    """A folder deep in another, with links out of it: to a folder, and to nothing."""
    folder = tmp_path / "a" / "b"
    for made in (folder / "c", tmp_path / "elsewhere"):
        made.mkdir(parents=True)
    (folder / "link").symlink_to(tmp_path / "elsewhere")
    (folder / "nowhere").symlink_to(tmp_path / "not-there")
    return folder


def below(folder):
    """All that is in a folder, of what kind and size; links are not followed."""
    stats = {}
    for place, folders, files in os.walk(folder):
        for name in (*folders, *files):
            path = os.path.join(place, name)
            kept = os.lstat(path)
            stats[path] = kept.st_mode, kept.st_size if stat.S_ISREG(kept.st_mode) else 0
    return stats


@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "where"),
    [
        pytest.param("../up", "a/up", marks=pytest.mark.slow),
        ("c/../../d", "a/d"),
        ("f\u0456le", "a/b/f\u0456le"),
        pytest.param("link", "elsewhere", marks=pytest.mark.slow),
        ("link/run", "elsewhere/run"),
    ],
)
def test_a_run_writes_to_the_path_that_was_written_and_nowhere_else(
    tmp_path, inside, tmp_path_factory, monkeypatch, name, where
):
    """There are no names of runs from which a path is made; a link leads where it leads."""
    config = runs.small(tmp_path_factory.mktemp("config"))
    monkeypatch.chdir(tmp_path_factory.mktemp("here"))
    before = below(tmp_path)
    assert main.main(["train", config, "--steps", "1", "--workdir", f"{inside}/{name}"]) == 0
    assert checkpoint.steps(tmp_path / where / "checkpoints") == [1]
    assert run_folder.read_record(tmp_path / where)["config"] == config
    written, after = str(tmp_path / where), below(tmp_path)
    assert {p: x for p, x in after.items() if p != written and not p.startswith(f"{written}/")} == {
        p: x for p, x in before.items() if p != written
    }
    assert not os.listdir(), "nor in the folder where it was started"


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("x" * 300, "File name too long"),
        ("nul\0", "null "),
        ("nowhere", "File exists; choose another"),
    ],
)
@pytest.mark.parametrize("command", ["train", "eval", "status"])
def test_an_invalid_path_gives_a_one_line_error(tmp_path, inside, capsys, command, name, message):
    config = runs.small(tmp_path)
    given = [config, "--steps", "1", "--workdir"] if command == "train" else []
    before = below(tmp_path)
    assert main.main([command, *given, f"{inside}/{name}"]) == 2
    err = capsys.readouterr().err
    assert err.count("\n") == 1
    # Who only reads finds no run behind a link to nothing.
    missing = {"eval": "is not a run", "status": "holds no status"}
    assert (missing.get(command, message) if name == "nowhere" else message) in err
    assert below(tmp_path) == before


def test_a_first_batch_that_is_not_fit_to_train_on_is_rejected():
    image = np.zeros((2, 3, 4), np.float32)
    good = {"image": image, "label": np.zeros((2, 3), np.int32)}
    check_batch(good, classes=10)
    for change, message in (
        ({"label": np.full((2, 3), 10, np.int32)}, "10"),
        ({"label": np.full((2, 3), -1, np.int32)}, "-1"),
        ({"image": np.full_like(image, np.nan)}, "nan"),
    ):
        with pytest.raises(ValueError, match=message):
            check_batch({**good, **change}, classes=10)


def test_an_unknown_config_option_is_rejected(finished, tmp_path):
    config, folder = finished
    record = json.loads((folder / run_folder.RECORD).read_text())
    with pytest.raises(TypeError, match="warmpu"):
        config_file.read(config, keywords={**record["keywords"], "warmpu": 1})
    assert os.path.isfile(config)
