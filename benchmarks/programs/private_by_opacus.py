"""The same steps by Opacus, with per-example gradients ("hooks") or with ghost clipping ("ghost")."""

import os
import sys

import torch
from opacus import PrivacyEngine
from private_workloads import (
    CLASSES,
    CLIP_NORM,
    LEARNING_RATE,
    NOISE_MULTIPLIER,
    RECORDS,
    WORKLOADS,
    records,
)
from protocol import serve
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.set_num_threads(len(os.sched_getaffinity(0)))
work, mode = WORKLOADS[sys.argv[1]], sys.argv[2]
inputs, labels = map(torch.from_numpy, records(work))
inputs, labels = inputs.movedim(-1, 1).contiguous(), labels.long()
convolutions = [x for n in work.channels for x in (nn.LazyConv2d(n, 4, 2), nn.ReLU())]
dense = [x for n in work.hidden for x in (nn.LazyLinear(n), nn.ReLU())]
model, loss = (
    nn.Sequential(*convolutions, nn.Flatten(), *dense, nn.LazyLinear(CLASSES)),
    nn.CrossEntropyLoss(),
)
model(inputs[:1])
model, optimizer, *rest = PrivacyEngine().make_private(
    module=model,
    optimizer=torch.optim.SGD(model.parameters(), LEARNING_RATE),
    criterion=loss,
    data_loader=DataLoader(TensorDataset(inputs, labels), work.batch),
    noise_multiplier=NOISE_MULTIPLIER,
    max_grad_norm=CLIP_NORM,
    grad_sample_mode=mode,
)
loss = rest[0] if mode == "ghost" else loss


def turn():
    """The steps of a round. A mask draws a sample faster than the data loader, which takes single rows."""
    for _ in range(work.steps):
        sample = torch.rand(RECORDS) < work.batch / RECORDS
        optimizer.zero_grad()
        loss(model(inputs[sample]), labels[sample]).backward()
        optimizer.step()


serve(turn, lambda: sum(x.numel() for x in model.parameters()))
