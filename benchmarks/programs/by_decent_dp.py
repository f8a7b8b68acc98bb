"""Decentralized SGD by Decent-DP: each process averages with one neighbor a step."""

import torch
import torch.distributed as dist
from decent_dp.ddp import DecentralizedDataParallel
from protocol import asked
from torch_models import examples, loss, network
from torch_ranks import run
from workloads import LOCAL_LEARNING_RATE, batches


def rule(named):
    """The optimizer of a bucket of parameters."""
    return torch.optim.SGD([x for _, x in named], LOCAL_LEARNING_RATE)


def program(rank: int):
    """The steps of a round, and the loss of the mean model on the whole first batch."""
    work, _ = asked()
    x, labels = batches(work)
    share = slice(rank * work.batch // work.workers, (rank + 1) * work.batch // work.workers)
    rows = [examples(*batch) for batch in zip(x[:, share], labels[:, share], strict=True)]
    whole = examples(x[0], labels[0])
    model = DecentralizedDataParallel(network(work.model), rule, topology="one-peer-exp")

    def turn():
        for _ in range(work.repeats):
            for batch in rows:
                loss(model, batch).backward()

    def mean_loss():
        mean = network(work.model)
        with torch.no_grad():
            for x, local in zip(mean.parameters(), model.parameters(), strict=True):
                x.copy_(local)
                dist.all_reduce(x)
                x.div_(work.workers)
        return loss(mean, whole)

    return turn, mean_loss


if __name__ == "__main__":
    run(program, asked()[0].workers)
