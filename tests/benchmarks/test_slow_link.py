"""Processes in the namespaces of a slow link reach each other, and only late."""

import os
import shutil
import subprocess
import sys

import pytest

from benchmarks.harness import provenance, slow_link

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        os.geteuid() != 0 or not shutil.which("ip") or not os.path.exists("/dev/net/tun"),
        reason="network namespaces need root, ip (iproute2) and /dev/net/tun",
    ),
]
PROGRAM = """
import socket, sys, time
sys.path.insert(0, {folder!r})
import namespace
rank = int(sys.argv[1])
host = namespace.enter(rank)
assert socket.gethostbyname(socket.gethostname()) == namespace.address(rank)
if rank:
    while True:
        try:
            connection = socket.create_connection((host, 5000))
            break
        except ConnectionRefusedError:
            time.sleep(0.1)
    began = time.perf_counter()
    connection.sendall(bytes(100_000))
    assert connection.recv(1) == b"."
    print(time.perf_counter() - began)
else:
    connection, _ = socket.create_server((host, 5000)).accept()
    received = 0
    while received < 100_000:
        received += len(connection.recv(100_000))
    connection.sendall(b".")
"""


def test_a_message_takes_its_delay_and_the_time_of_its_bytes():
    source = PROGRAM.format(folder=str(provenance.ROOT / "benchmarks" / "programs"))
    with slow_link.between(2, milliseconds=20, megabits=20) as variables:
        ranks = [
            subprocess.Popen(
                [sys.executable, "-c", source, str(rank)],
                env={**os.environ, **variables},
                stdout=subprocess.PIPE,
                text=True,
            )
            for rank in range(2)
        ]
        outputs = [rank.communicate(timeout=60)[0] for rank in ranks]
    assert [rank.returncode for rank in ranks] == [0, 0]
    assert float(outputs[1]) > 2 * 0.02 + 100_000 * 8 / 20e6
    left = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True)
    assert f"jaxdist-{os.getpid()}" not in left.stdout
