"""Finds listeners and connections of a port of this host.

JAX does not report which processes have joined before all of them have, but their connections show it.
"""

from typing import Any

import psutil


def listening(port: int) -> list[str]:
    """The local addresses on which a process of this host listens on a port.

    Example:
      >>> import socket
      >>> with socket.create_server(("127.0.0.1", 0)) as server:
      ...     listening(server.getsockname()[1])
      ['127.0.0.1']
    """
    return [_ip(c.laddr) for c in _all(psutil.CONN_LISTEN) if c.laddr.port == port]


def connected_peers(port: int) -> list[str]:
    """The remote address of each connection to a port of this host.

    Example:
      >>> import socket
      >>> with socket.create_server(("127.0.0.1", 0)) as server:
      ...     port = server.getsockname()[1]
      ...     with socket.create_connection(("127.0.0.1", port)):
      ...         connected_peers(port)
      ['127.0.0.1']
    """
    return [_ip(c.raddr) for c in _all(psutil.CONN_ESTABLISHED) if c.laddr.port == port]


def reaches(port: int) -> bool:
    """Whether a process of this host is connected to a port of any host."""
    return any(c.raddr.port == port for c in _all(psutil.CONN_ESTABLISHED))


def _all(state: str) -> list[Any]:
    try:
        return [c for c in psutil.net_connections("tcp") if c.status == state]
    except (OSError, psutil.Error):  # some systems show connections to an administrator only
        return []


def _ip(end: Any) -> str:
    """The IP address of a socket endpoint, without the prefix of an IPv4-mapped IPv6 address."""
    return end.ip.removeprefix("::ffff:")
