"""PyTorch's DistributedDataParallel over gloo, a process for each worker; or one process without it."""

import torch
from protocol import asked
from torch.nn.parallel import DistributedDataParallel
from torch_models import examples, loss, network
from torch_ranks import run
from workloads import LEARNING_RATE, batches


def ranks() -> int:
    """The number of processes."""
    work, variant = asked()
    return 1 if variant == "alone" else work.workers


def program(rank: int):
    """The steps of a round, and the loss of the whole first batch."""
    work, _ = asked()
    x, labels = batches(work)
    size = work.batch // ranks()
    share = slice(rank * size, (rank + 1) * size)
    rows = [examples(*batch) for batch in zip(x[:, share], labels[:, share], strict=True)]
    whole = examples(x[0], labels[0])
    module = network(work.model)
    model = module if ranks() == 1 else DistributedDataParallel(module)
    optimizer = torch.optim.Adam(model.parameters(), LEARNING_RATE, fused=True)

    def turn():
        for _ in range(work.repeats):
            for batch in rows:
                optimizer.zero_grad()
                loss(model, batch).backward()
                optimizer.step()

    return turn, lambda: loss(module, whole)


if __name__ == "__main__":
    run(program, ranks())
