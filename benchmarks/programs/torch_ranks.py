"""Processes of PyTorch that take their turns together: the first answers the benchmark."""

import os
import tempfile
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from namespace import enter
from protocol import serve

Turns = tuple[Callable[[], Any], Callable[[], Any]]


def run(program: Callable[[int], Turns], ranks: int) -> None:
    """Runs a program in several processes that communicate by gloo.

    Args:
      program: `program(rank)` returns what `serve` takes; every rank calls the same of both at the same time.
      ranks: processes.
    """
    with tempfile.TemporaryDirectory() as folder:
        arguments = program, ranks, f"file://{folder}/ranks"
        torch.multiprocessing.spawn(rank_main, arguments, ranks)


def rank_main(rank: int, program: Callable[[int], Turns], ranks: int, address: str) -> None:
    """A rank: the first leads, and the others wait for it in a broadcast, which needs no processor."""
    enter(rank)
    torch.set_num_threads(max(1, len(os.sched_getaffinity(0)) // ranks))
    dist.init_process_group(
        "gloo", init_method=address, rank=rank, world_size=ranks, timeout=timedelta(hours=2)
    )
    turns = (*program(rank), None)

    def together(number: int) -> Any:
        chosen = torch.tensor(number)
        dist.broadcast(chosen, 0)
        turn = turns[int(chosen)]
        if turn is None:
            raise SystemExit
        result = turn()
        dist.barrier()
        return result

    if rank:
        while True:
            together(0)
    serve(lambda: together(0), lambda: together(1))
    together(2)
