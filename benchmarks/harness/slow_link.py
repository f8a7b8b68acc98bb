"""A slow network between processes: each has a network namespace, and its packets arrive late.

Needs root, and iproute2. The kernel's own delays (netem) are a module that many kernels lack, so the packets
of all namespaces pass through a thread of this process.
"""

import contextlib
import fcntl
import heapq
import os
import select
import struct
import subprocess
import threading
import time
from collections.abc import Iterator

from benchmarks.programs import namespace
from jaxdist.errors import Refused

# From <linux/if_tun.h>.
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
LONGEST_PACKET = 9_000
DEVICE = "slow"


@contextlib.contextmanager
def between(count: int, *, milliseconds: float, megabits: float) -> Iterator[dict[str, str]]:
    """Connects network namespaces during the `with` block.

    Args:
      count: how many.
      milliseconds: how long a packet takes, besides its bytes.
      megabits: the megabits a second that each namespace can send.

    Yields:
      The environment with which `benchmarks.programs.namespace.enter` finds the namespaces.

    Raises:
      Refused: this process may not make them.
    """
    names = [f"jaxdist-{os.getpid()}-{rank}" for rank in range(count)]
    handles: list[int] = []
    over = threading.Event()
    thread = threading.Thread(
        target=_forward, args=(handles, milliseconds / 1000, megabits * 1e6 / 8, over), daemon=True
    )
    try:
        for rank, name in enumerate(names):
            _ip("netns", "add", name)
            handles.append(_device(name))
            _ip("-n", name, "address", "add", f"{namespace.address(rank)}/24", "dev", DEVICE)
            _ip("-n", name, "link", "set", DEVICE, "up", "mtu", str(LONGEST_PACKET))
            _ip("-n", name, "link", "set", "lo", "up")
        thread.start()
        yield {namespace.NAMES: " ".join(names)}
    finally:
        over.set()
        if thread.is_alive():
            thread.join()
        for handle in handles:
            os.close(handle)
        for name in names:
            subprocess.run(["ip", "netns", "delete", name], check=False, capture_output=True)


def _ip(*words: str) -> None:
    try:
        subprocess.run(["ip", *words], check=True, capture_output=True, text=True)
    except (OSError, subprocess.CalledProcessError) as error:
        cause = getattr(error, "stderr", "") or str(error)
        raise Refused(f"a slow link needs root and iproute2: {cause.strip()}") from None


def _device(name: str) -> int:
    """Creates the network device of a namespace; what is sent through it can be read from the handle."""
    made: list[int] = []

    def inside() -> None:  # a thread can enter another namespace than its process
        namespace.join(name)
        handle = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        request = struct.pack("16sH22x", DEVICE.encode(), IFF_TUN | IFF_NO_PI)
        fcntl.ioctl(handle, TUNSETIFF, request)
        made.append(handle)

    thread = threading.Thread(target=inside)
    thread.start()
    thread.join()
    if not made:
        raise Refused("a slow link needs root and /dev/net/tun")
    return made[0]


def _forward(handles: list[int], delay: float, rate: float, over: threading.Event) -> None:
    """Delivers each packet to the device of its destination, when it would have arrived."""
    devices = {socket_bytes(rank): handle for rank, handle in enumerate(handles)}
    free = dict.fromkeys(handles, 0.0)  # when the sender's link has sent what it was given
    under_way: list[tuple[float, int, int, bytes]] = []
    number = 0
    while not over.is_set():
        wait = under_way[0][0] - time.monotonic() if under_way else 0.1
        ready, _, _ = select.select(handles, [], [], min(max(wait, 0), 0.1))
        now = time.monotonic()
        for sender in ready:
            packet = os.read(sender, LONGEST_PACKET)
            receiver = devices.get(packet[16:20])
            if packet[0] >> 4 == 4 and receiver is not None:
                free[sender] = max(free[sender], now) + len(packet) / rate
                number += 1
                heapq.heappush(under_way, (free[sender] + delay, number, receiver, packet))
        while under_way and under_way[0][0] <= time.monotonic():
            _, _, receiver, packet = heapq.heappop(under_way)
            with contextlib.suppress(BlockingIOError):  # a lost packet: TCP sends it again
                os.write(receiver, packet)


def socket_bytes(rank: int) -> bytes:
    """The address of a rank as it stands in a packet.

    >>> socket_bytes(1)
    b'\\nb\\x00\\x02'
    """
    return bytes(int(part) for part in namespace.address(rank).split("."))
