"""Finds the connections of a port of this host.

JAX does not report which processes have joined before all of them have, but their connections show it.
"""

from typing import Any

import psutil


def list_peers(port: int) -> list[str]:
    """The remote address of each connection to a port of this host.

    Example:
      >>> import socket
      >>> with socket.create_server(("127.0.0.1", 0)) as server:
      ...     port = server.getsockname()[1]
      ...     with socket.create_connection(("127.0.0.1", port)):
      ...         list_peers(port)
      ['127.0.0.1']
    """
    return [
        _format_ip(connection.raddr)
        for connection in _list_connections(psutil.CONN_ESTABLISHED)
        if connection.laddr.port == port
    ]


def is_connected_to(port: int) -> bool:
    """Whether a process of this host is connected to a port of any host."""
    return any(
        connection.raddr.port == port for connection in _list_connections(psutil.CONN_ESTABLISHED)
    )


def _list_connections(state: str) -> list[Any]:
    try:
        return [
            connection for connection in psutil.net_connections("tcp") if connection.status == state
        ]
    except OSError, psutil.Error:  # Some systems show connections only to an administrator.
        return []


def _format_ip(endpoint: tuple[str, int]) -> str:
    """The IP address of a socket endpoint, without the prefix of an IPv4-mapped IPv6 address."""
    ip, _ = endpoint
    return ip.removeprefix("::ffff:")
