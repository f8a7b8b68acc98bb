"""A request to an object store that never gets an answer is given up and repeated."""

import contextlib
import gc
import threading
import warnings
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import fsspec
import pytest
from stand_ins import object_stores

from jaxdist.storage import paths, retries, time_limits, transfers

# More than the buffers of the kernel take, so that the client has to wait while it sends.
LARGE = bytes(30 * 2**20)


class Store(BaseHTTPRequestHandler):
    """The few answers of Google Cloud Storage that a read or a write needs."""

    def do_GET(self):
        if "alt=media" not in self.path:
            self.answer(b'{"kind": "storage#objects", "name": "run", "size": "7", "items": []}')
        elif self.is_heard():
            self.answer(b"content")

    def do_POST(self):
        is_data = int(self.headers.get("Content-Length", 0)) > 2**20
        if is_data and not self.is_heard():
            return
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.answer(b'{"name": "run/file"}')

    def is_heard(self):
        """Stays silent at the first request, like a connection that a router has forgotten."""
        self.server.requests += 1
        if self.server.requests == 1:
            self.server.is_over.wait(60)
        return self.server.requests > 1 and not self.server.is_over.is_set()

    def answer(self, body):
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Location", f"http://127.0.0.1:{self.server.server_port}/upload")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *words):
        pass


@contextlib.contextmanager
def silent_once(monkeypatch):
    with ThreadingHTTPServer(("127.0.0.1", 0), Store) as server:
        server.requests, server.is_over = 0, threading.Event()
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("STORAGE_EMULATOR_HOST", f"http://127.0.0.1:{server.server_port}")
        for name, value in object_stores.BUCKET_KINDS.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setitem(fsspec.config.conf, "gs", {"token": "anon"})
        monkeypatch.setattr(fsspec.get_filesystem_class("gs"), "cachable", False)
        token = retries.SECONDS.set(30)
        try:
            yield server
        finally:
            retries.SECONDS.reset(token)
            server.is_over.set()
            server.shutdown()
            with warnings.catch_warnings(action="ignore"):  # gcsfs leaves its connections open.
                gc.collect()


@pytest.mark.medium
def test_a_read_without_an_answer_is_repeated(monkeypatch):
    monkeypatch.setattr(time_limits, "SILENCE_SECONDS", 1.0)
    with silent_once(monkeypatch) as server:
        assert paths.read(paths.folder("gs://bucket/run") / "lock") == b"content"
        assert server.requests >= 2


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Sending a large body")
@pytest.mark.parametrize("how", ["write", "create", "upload"])
def test_a_write_that_the_store_does_not_read_is_repeated(monkeypatch, tmp_path, how):
    monkeypatch.setattr(time_limits, "UPLOAD_SECONDS", 5.0)
    monkeypatch.setattr(time_limits, "UPLOAD_BYTES_PER_SECOND", 1e12)
    (tmp_path / "file").write_bytes(LARGE)
    with silent_once(monkeypatch) as server:
        folder = paths.folder("gs://bucket/run")
        if how == "upload":
            transfers.upload(tmp_path, folder, ["file"])
        else:
            getattr(paths, how)(folder / "file", LARGE)
        assert server.requests >= 2
        assert not server.is_over.is_set()


def test_a_limit_that_the_user_has_configured_is_kept(monkeypatch):
    monkeypatch.setitem(fsspec.config.conf, "gs", {"requests_timeout": 5})
    assert time_limits.options_for_store("gs") == {}
