"""Files between a disk and a store: several at a time, and nothing after an error."""

import subprocess
import sys
import threading

import pytest
from stand_ins import object_stores

from jaxdist.storage import paths, transfers


def await_two_objects(method, waits):
    """A fault that holds requests back until two objects were asked for, however often each is repeated."""
    objects = set()
    have_both_come = threading.Event()

    def fault(environ):
        if environ["REQUEST_METHOD"] == method and "list" not in environ["QUERY_STRING"]:
            objects.add(environ["PATH_INFO"])
            if len(objects) == 2:
                have_both_come.set()
            waits.append(have_both_come.wait(timeout=20))

    return fault


@pytest.mark.medium
def test_files_are_copied_at_the_same_time(tmp_path):
    traffic = object_stores.Traffic()
    contents = {"a/x": b"first", "b": b"second"}
    for name, content in contents.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(content)
    with object_stores.serving("s3", traffic):
        folder = paths.folder(object_stores.fresh("s3"))
        for method, copy in (
            ("PUT", lambda: transfers.upload(tmp_path, folder, contents)),
            ("GET", lambda: transfers.download(folder, tmp_path / "back", contents)),
        ):
            waits = []
            traffic.fault = await_two_objects(method, waits)
            copy()
            assert set(waits) == {True}
    assert {name: (tmp_path / "back" / name).read_bytes() for name in contents} == contents


def test_an_error_of_one_file_is_raised(tmp_path):
    (tmp_path / "there").write_text("text")
    folder = paths.folder(f"memory://{tmp_path.name}")
    names = ["there", *["missing"] * 20]
    with pytest.raises(FileNotFoundError, match="missing"):
        transfers.upload(tmp_path, folder, names)


INTERRUPTED = """
import faulthandler, os, signal, sys, threading
from pathlib import Path
from jaxdist.storage import paths, transfers

faulthandler.dump_traceback_later(30, exit=True)

def moved():
    os.kill(os.getpid(), signal.SIGINT)  # as from a terminal: the main thread gets it
    threading.Event().wait()  # as for a store that does not answer

transfers.upload(Path(sys.argv[1]), paths.folder("memory://folder"), ["a", "b"], heartbeat=moved)
"""


@pytest.mark.slow
def test_an_interrupted_process_does_not_wait_for_its_files(tmp_path):
    for name in ("a", "b"):
        (tmp_path / name).write_text(name)
    done = subprocess.run(
        [sys.executable, "-c", INTERRUPTED, tmp_path], capture_output=True, text=True, timeout=60
    )
    assert "KeyboardInterrupt" in done.stderr
    assert "Timeout" not in done.stderr, done.stderr


@pytest.mark.medium
def test_a_file_that_ends_with_a_line_break_arrives_whole_in_the_emulator(tmp_path):
    contents = {"a": b"1\r", "b": b"1\n", "c": b"\n1\r\n", "d": b"\r"}
    for name, content in contents.items():
        (tmp_path / name).write_bytes(content)
    with object_stores.serving("gs"):
        folder = paths.folder(object_stores.fresh("gs"))
        transfers.upload(tmp_path, folder, contents)
        assert {name: paths.read(folder / name) for name in contents} == contents
