"""A config that trains on a DataLoader with worker processes and random augmentations."""

import os
import random
import time
from pathlib import Path

import numpy as np
import optax

import jaxdist as jd


class NoisyPoints:
    """Pairs of a point, with noise from each global generator, and a label."""

    def __len__(self):
        return 44

    def __getitem__(self, index):
        import torch

        hang_file = Path(os.environ.get("HANG_FILE", "hang"))
        if hang_file.exists():
            hang_file.write_text("hanging")
            time.sleep(60)
        noise = [random.random(), np.random.mtrand.rand(), torch.rand(()).item()]
        return np.float32([index / 44, *noise]), index % 2


def make_loader(dataset, *, seed=0, num_workers=2, **options):
    import torch

    generator = torch.Generator().manual_seed(seed)
    return torch.utils.data.DataLoader(
        dataset, 8, shuffle=True, generator=generator, num_workers=num_workers, **options
    )


def compute_logits(params, batch):
    return batch[0] @ params


def compute_loss(params, batch, key):
    return ((compute_logits(params, batch)[:, 1] - batch[1].astype(np.float32)) ** 2).mean(), {}


def experiment(steps: int = 12, persistent_workers: bool = False) -> jd.Experiment:
    from torch.utils.data import DataLoader

    test_loader = DataLoader(
        NoisyPoints(), 13, shuffle=True, num_workers=1, persistent_workers=persistent_workers
    )
    task = jd.tasks.Task(
        init=lambda key: np.zeros((4, 2), np.float32),
        loss_fn=compute_loss,
        stream=jd.data.from_torch(make_loader(NoisyPoints()), workers=2),
        evaluations={"test": jd.tasks.evaluation.accuracy(compute_logits, test_loader, label=1)},
    )
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.01)), task=task, steps=steps, workers=2
    )
