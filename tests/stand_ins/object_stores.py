"""Servers on loopback that speak as S3 and Google Cloud Storage do, and the environment to reach them."""

import contextlib
import gc
import logging
import os
import re
import secrets
import socket
import warnings
from collections import Counter
from collections.abc import Iterator
from functools import partial
from http import HTTPStatus
from http.server import HTTPServer
from unittest import mock

from benchmarks.harness.s3_server import BUCKET, serve_bucket

# Otherwise gcsfs asks for the kind of a bucket by gRPC, which the emulator does not speak, and waits a minute
# for the answer. It reads this when it is imported.
BUCKET_KINDS = {"GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT": "false"}
os.environ.update(BUCKET_KINDS)


class Traffic:
    """What each access key has sent to an S3 server and fetched from it, in bytes; and a fault to inject.

    A request that is made again, as after a pause of a busy machine, counts once until `clear()`.
    `fault(environ)` is called before each request; if it returns true, the server answers that it is busy.
    `answer(body)` returns the body that is sent in place of another one, of the same length.
    """

    def __init__(self):
        self.sent, self.fetched, self.seen = Counter(), Counter(), set()
        self.fault = lambda environ: False
        self.answer = lambda body: body

    def clear(self):
        for counted in (self.sent, self.fetched, self.seen):
            counted.clear()

    def around(self, application):
        """A WSGI application that counts the requests to another one."""

        def served(environ, start_response):
            if self.fault(environ):
                start_response("503 Slow Down", [("Content-Length", "0")])
                return []
            key = re.search(r"Credential=(\w+)", environ.get("HTTP_AUTHORIZATION", ""))
            name = key[1] if key else ""
            body = self.answer(b"".join(application(environ, start_response)))
            parts = ("REQUEST_METHOD", "PATH_INFO", "QUERY_STRING", "HTTP_RANGE")
            request = (name, *map(environ.get, parts))
            if request not in self.seen:
                self.seen.add(request)
                self.sent[name] += int(environ.get("CONTENT_LENGTH") or 0)
                self.fetched[name] += len(body)
            return [body]

        return served


@contextlib.contextmanager
def serving(scheme: str, traffic: Traffic | None = None) -> Iterator[dict[str, str]]:
    """Inside there is a bucket, `s3://bucket` or `gs://bucket`, for this process too.

    Args:
      scheme: s3 or gs.
      traffic: counts the requests, of S3 only.

    Yields:
      What the environment of another process needs to find it.
    """
    made = {"s3": lambda: serve_bucket(traffic and traffic.around), "gs": _gs}[scheme]
    # The collection at the end then looks at what was made since, and not at all that JAX keeps.
    gc.freeze()
    with made() as environment:
        before = {name: os.environ.get(name) for name in environment}
        os.environ.update(environment)
        try:
            _forget(scheme)
            yield environment
        finally:
            _forget(scheme)
            # Both packages leave their connections to the collector, which would complain in some later test.
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                gc.collect()
            for name, value in before.items():
                os.environ.pop(name) if value is None else os.environ.update({name: value})


def fresh(scheme: str) -> str:
    """A URL below which there is nothing; what a server holds outlives it in this process."""
    return f"{scheme}://{BUCKET}/{secrets.token_hex(6)}"


@contextlib.contextmanager
def _gs() -> Iterator[dict[str, str]]:
    from gcp_storage_emulator import server as emulator
    from gcp_storage_emulator.handlers import objects

    logging.getLogger("gcp_storage_emulator").setLevel(logging.CRITICAL)
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    server = emulator.create_server("127.0.0.1", port, in_memory=True, default_bucket=BUCKET)
    # An upload opens more connections at once than the five that may wait for this server by default. Linux
    # drops the others, which try again seconds later.
    with mock.patch.object(HTTPServer, "request_queue_size", 128):
        server.start()
    decode = emulator._decode_raw_data
    try:
        with (
            mock.patch.object(emulator, "_decode_raw_data", lambda *x: _with_crlf(decode(*x))),
            mock.patch.object(
                objects, "_media_upload", partial(_check_generation, objects._media_upload)
            ),
        ):
            yield {
                "STORAGE_EMULATOR_HOST": f"http://127.0.0.1:{port}",
                "FSSPEC_GS_TOKEN": "anon",
                **BUCKET_KINDS,
            }
    finally:
        server.stop()


def _check_generation(upload, request, response, storage):
    """Adds the precondition `ifGenerationMatch` to an upload of the emulator, which ignores it."""
    for generation in request.query.get("ifGenerationMatch", ()):
        stored = storage.get_file_obj(request.params["bucket_name"], request.query["name"][0])
        if stored["generation"] != generation:
            response.status = HTTPStatus.PRECONDITION_FAILED
            return
    upload(request, response, storage)


def _with_crlf(body: bytes | None) -> bytes | None:
    """Puts CR LF before the last boundary of a multipart upload whose lines end with LF, as in gcsfs.

    The emulator parses the upload as an email, and so would drop a CR at the end of the file. One file of
    Orbax in 256 ends with that byte, because it ends with a checksum.
    """
    boundary = re.match(rb"(--[\w=]+)\n", body or b"")
    if body and boundary and body.endswith(end := b"\n" + boundary[1] + b"--"):
        return body[: -len(end)] + b"\r" + end
    return body


def _forget(scheme: str) -> None:
    """Makes fsspec look at the environment anew: it keeps file systems, and read its settings long ago."""
    import fsspec

    fsspec.config.conf.pop(scheme, None)
    fsspec.config.set_conf_env(fsspec.config.conf)
    fsspec.get_filesystem_class(scheme).clear_instance_cache()
