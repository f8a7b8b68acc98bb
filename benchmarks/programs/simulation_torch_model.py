"""The CNN and the data of the federated job in PyTorch, on the GPU if there is one."""

import numpy as np
import simulation_job as jobs
import torch
from torch import nn

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
# By default JAX multiplies float32 as TF32 on a GPU, and XLA times cuDNN's kernels.
torch.backends.cuda.matmul.allow_tf32 = True
torch.backends.cudnn.allow_tf32 = True
torch.backends.cudnn.benchmark = True


def make_model(job: jobs.Job) -> nn.Sequential:
    """The model with the job's initial weights."""
    layers = nn.Conv2d(3, 32, 3), nn.Conv2d(32, 64, 3), nn.Linear(12544, 128), nn.Linear(128, 10)
    first, second, hidden, last = job.kernels
    weights = (
        first.transpose(3, 2, 0, 1),
        second.transpose(3, 2, 0, 1),
        hidden.reshape(14, 14, 64, 128).transpose(3, 2, 0, 1).reshape(128, -1),
        last.T,
    )
    with torch.no_grad():
        for layer, weight in zip(layers, weights, strict=True):
            layer.weight.copy_(torch.tensor(weight))
            layer.bias.zero_()
    model = nn.Sequential(
        *(layers[0], nn.ReLU(), layers[1], nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Dropout(jobs.DROPOUTS[0]), nn.Flatten(), layers[2], nn.ReLU()),
        *(nn.Dropout(jobs.DROPOUTS[1]), layers[3]),
    )
    return model.to(DEVICE)


def put_examples(
    job: jobs.Job, images: np.ndarray, labels: np.ndarray
) -> tuple[torch.Tensor, torch.Tensor]:
    """Normalized images [examples, channels, height, width] and their labels, on the device."""
    x, mean, std = (torch.tensor(array, device=DEVICE) for array in (images, job.mean, job.std))
    x = (x / 255).sub_(mean).div_(std).permute(0, 3, 1, 2)
    return x, torch.tensor(labels, device=DEVICE).long()
