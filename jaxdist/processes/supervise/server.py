"""A small read-only HTTP server, which listens where `--http` says."""

import contextlib
import errno
import ipaddress
from collections.abc import Callable, Mapping
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

from jaxdist.errors import Refused

LOOPBACK = "127.0.0.1"
REQUEST_SECONDS = 10.0  # The time that a client has to send its request.
HEADERS = {
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
}


class Response(NamedTuple):
    """The answer to a request."""

    body: bytes
    headers: Mapping[str, str]
    status: HTTPStatus = HTTPStatus.OK


def read_address(text: str) -> tuple[str, int]:
    """Parses `--http ADDRESS:PORT`, or `--http PORT` for the loopback address.

    Raises:
      Refused: the text has another form.

    >>> read_address("8000"), read_address("localhost:8000"), read_address("0.0.0.0:80")
    (('127.0.0.1', 8000), ('127.0.0.1', 8000), ('0.0.0.0', 80))
    """
    host, _, port = text.rpartition(":")
    if host in ("", "localhost"):
        host = LOOPBACK

    is_valid = port.isdecimal() and port.isascii()
    try:
        host = str(ipaddress.IPv4Address(host))
    except ValueError:
        is_valid = False
    if not is_valid or int(port) >= 2**16:
        raise Refused(
            f"--http {text}: expected an IPv4 address and a port; write --http {LOOPBACK}:8000"
        )
    return host, int(port)


def make_server(
    address: tuple[str, int],
    routes: Mapping[str, Callable[[], Response]],
    *,
    by_any_name: bool = False,
) -> ThreadingHTTPServer:
    """A server that answers GET and HEAD; start it with `serve_forever`.

    With DNS rebinding, a web site can point its name at this server and read the answers in its visitor's
    browser. So a request has to name this server by its address or as localhost.

    Args:
      address: where it listens. Port 0 means any free port.
      routes: what answers at each path.
      by_any_name: accept any Host header, because monitors address the server by name.

    Raises:
      Refused: the address belongs to another machine, or the port is in use.
    """

    class Handler(BaseHTTPRequestHandler):
        server_version = "jaxdist"
        sys_version = ""
        timeout = REQUEST_SECONDS

        def handle(self) -> None:
            with contextlib.suppress(ConnectionError, TimeoutError):  # The client has hung up.
                super().handle()

        def do_GET(self) -> None:
            hosts = {"localhost", address[0], self.connection.getsockname()[0]}
            name, _, port = self.headers.get("Host", "").partition(":")
            names_this_server = name in hosts and (not port or port.isdecimal())
            path, _, _ = self.path.partition("?")

            if not by_any_name and not names_this_server:
                self.send_error(HTTPStatus.FORBIDDEN, "Write the address of this server")
            elif path not in routes:
                self.send_error(HTTPStatus.NOT_FOUND, f"Write {' or '.join(routes)}")
            else:
                self.send(routes[path]())

        def do_HEAD(self) -> None:
            self.do_GET()

        def send(self, response: Response) -> None:
            self.send_response(response.status)
            self.send_header("Content-Length", str(len(response.body)))
            for name, value in response.headers.items():
                self.send_header(name, value)
            self.end_headers()
            if self.command == "GET":
                self.wfile.write(response.body)

        def end_headers(self) -> None:
            for name, value in HEADERS.items():
                self.send_header(name, value)
            super().end_headers()

        def log_message(self, format: str, *args: object) -> None:
            """Prints nothing, to keep the user's terminal clean."""

    try:
        return ThreadingHTTPServer(address, Handler)
    except OSError as error:
        host, port = address
        suggestion = f"{host}:{port % 60000 + 1}"
        if error.errno == errno.EADDRNOTAVAIL:
            suggestion = f"{LOOPBACK}:{port}"
        raise Refused(
            f"--http {host}:{port}: {error.strerror}; write --http {suggestion}"
        ) from None
