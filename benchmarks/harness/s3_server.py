"""An S3 server on loopback for tests and soaks: SeaweedFS if `weed` is on the path, and otherwise moto."""

import contextlib
import http.client
import json
import logging
import random
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from wsgiref.types import WSGIApplication

HOST = "127.0.0.1"
BUCKET = "bucket"
START_SECONDS = 120.0
SERVICES = "master", "volume", "filer", "s3"
GRPC_OFFSET = 10_000  # Each service of SeaweedFS also takes its port plus this number.
# A proxy may change a body on purpose, so it drops the signature, and what concerns only one connection.
DROPPED_HEADERS = {
    "authorization",
    "x-amz-content-sha256",
    "connection",
    "expect",
    "transfer-encoding",
}
ACCOUNTS = [
    {"name": "client", "credentials": [{"accessKey": "a", "secretKey": "b"}], "actions": ["Admin"]},
    {"name": "anonymous", "actions": ["Admin"]},
]


def has_seaweedfs() -> bool:
    """Whether the real server is installed."""
    return shutil.which("weed") is not None


@contextlib.contextmanager
def serve_bucket(
    wrap: Callable[[WSGIApplication], WSGIApplication] | None = None,
) -> Iterator[dict[str, str]]:
    """Serves `s3://bucket`, and yields the environment in which a client finds it.

    Args:
      wrap: puts an application in front of the server, which may count, change or reject requests.
    """
    with contextlib.ExitStack() as stack:
        if has_seaweedfs():
            port = stack.enter_context(_run_seaweedfs())
            if wrap is not None:
                port = stack.enter_context(_serve_application(wrap(partial(_forward, port))))
        else:
            application = _make_moto()
            port = stack.enter_context(
                _serve_application(wrap(application) if wrap else application)
            )
        yield {
            "AWS_ENDPOINT_URL": f"http://{HOST}:{port}",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "a",
            "AWS_SECRET_ACCESS_KEY": "b",
        }


def _make_moto() -> WSGIApplication:
    from moto.server import DomainDispatcherApplication, create_backend_app

    create_backend_app("s3").test_client().put(f"/{BUCKET}")
    return DomainDispatcherApplication(create_backend_app)


@contextlib.contextmanager
def _serve_application(application: WSGIApplication) -> Iterator[int]:
    from werkzeug.serving import make_server

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = make_server(HOST, 0, application, threaded=True)
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    try:
        yield server.server_port
    finally:
        server.shutdown()
        thread.join()


@contextlib.contextmanager
def _run_seaweedfs() -> Iterator[int]:
    """Starts a new server without telemetry, and yields its port for S3."""
    ports = dict(zip(SERVICES, _find_free_ports(len(SERVICES)), strict=True))
    command = [
        *(str(shutil.which("weed")), "server", "-s3", "-dir=.", f"-ip={HOST}", f"-ip.bind={HOST}"),
        *(f"-{service}.port={port}" for service, port in ports.items()),
        *("-master.telemetry=false", "-master.volumeSizeLimitMB=256", "-volume.max=40"),
        *(
            "-s3.config=accounts.json",
            "-s3.port.iceberg=0",
            "-s3.localSocket=s3.sock",
            "-filer.localSocket=filer.sock",
        ),
    ]
    with tempfile.TemporaryDirectory(prefix="seaweedfs-") as folder:
        Path(folder, "accounts.json").write_text(json.dumps({"identities": ACCOUNTS}), "utf-8")
        log = Path(folder, "server.log")
        with log.open("wb") as output:
            # It would take settings and credentials from the environment of the user.
            server = subprocess.Popen(
                command,
                cwd=folder,
                env={"HOME": folder, "TMPDIR": folder},
                stdout=output,
                stderr=output,
            )
        try:
            deadline = time.monotonic() + START_SECONDS
            while not _has_writable_bucket(ports["s3"]):
                if server.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(
                        f"SeaweedFS did not start:\n{log.read_text('utf-8')[-3000:]}"
                    )
                time.sleep(0.2)
            yield ports["s3"]
        finally:
            server.kill()
            server.wait()


def _find_free_ports(count: int) -> range:
    """Both ranges lie below the ports that Linux gives to outgoing connections."""
    while True:
        first = random.SystemRandom().randrange(12_000, 22_000, count)
        ports = range(first, first + count)
        with contextlib.suppress(OSError):
            for port in *ports, *(port + GRPC_OFFSET for port in ports):
                with socket.socket() as probe:
                    probe.bind((HOST, port))
            return ports


def _has_writable_bucket(port: int) -> bool:
    try:
        _request(port, "PUT", f"/{BUCKET}", b"", {})
        response, _ = _request(port, "PUT", f"/{BUCKET}/ready", bytes(4096), {})
        _request(port, "DELETE", f"/{BUCKET}/ready", b"", {})
    except OSError:
        return False
    return response.status == http.HTTPStatus.OK


def _forward(port: int, environ: dict[str, Any], start_response: Any) -> list[bytes]:
    """A WSGI application that passes each request on to the server at a port."""
    from werkzeug.wrappers import Request

    request = Request(environ)
    headers = {name: x for name, x in request.headers if name.lower() not in DROPPED_HEADERS}
    response, body = _request(port, request.method, environ["RAW_URI"], request.get_data(), headers)
    # The server in front adds its own name and date.
    dropped = {*DROPPED_HEADERS, "server", "date"}
    start_response(
        f"{response.status} {response.reason}",
        [(name, x) for name, x in response.getheaders() if name.lower() not in dropped],
    )
    return [body]


def _request(
    port: int, method: str, path: str, body: bytes, headers: dict[str, str]
) -> tuple[http.client.HTTPResponse, bytes]:
    with contextlib.closing(http.client.HTTPConnection(HOST, port, timeout=60)) as connection:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return response, response.read()
