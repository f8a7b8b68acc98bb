"""What a program says to the benchmark that started it, over the socket that is its standard input.

A program answers each line with a line of JSON. Its standard output is free for what libraries print.
"""

import json
import socket
import sys
from collections.abc import Callable
from typing import Any

from workloads import WORKLOADS, Workload


def asked() -> tuple[Workload, str]:
    """The workload and the variant of the program, from the command line; a third word is its workers."""
    workload, variant, *workers = sys.argv[1:]
    work = WORKLOADS[workload]
    return (work._replace(workers=int(workers[0])) if workers else work), variant


def serve(turn: Callable[[], Any], loss: Callable[[], Any]) -> None:
    """Runs a turn, answers with the loss after it, and runs another turn for each line until the last.

    Args:
      turn: the steps of a round; returns when their work is done.
      loss: the loss of the parameters on the first batch of all workers.
    """
    channel = socket.socket(fileno=0).makefile("rw")
    turn()
    print(json.dumps({"loss": float(loss())}), file=channel, flush=True)
    for _ in channel:
        turn()
        print("{}", file=channel, flush=True)
