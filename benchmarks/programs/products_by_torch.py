"""Nothing but matrix products, in a process for each worker: what the machine can do."""

import torch
from protocol import asked
from torch_ranks import run
from workloads import PRODUCT_SIDE, PRODUCTS


def program(rank: int):
    """The products of a round. There is no loss."""
    left, right, result = torch.rand(3, PRODUCT_SIDE, PRODUCT_SIDE)

    def turn():
        for _ in range(PRODUCTS):
            torch.mm(left, right, out=result)

    return turn, lambda: 0.0


if __name__ == "__main__":
    run(program, asked()[0].workers)
