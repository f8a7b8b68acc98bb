"""Batches as PyTorch's `DataLoader` makes them, and initial parameters as its layers draw them."""

import numpy as np


def batch_rows(size: int, *, batch_size: int, steps: int, rng: np.random.RandomState) -> np.ndarray:
    """Indices [steps, batch_size] into `size` examples, which are shuffled again in every epoch.

    Unlike in `jd.data.Stream`, a batch does not continue into the next epoch. The last one is filled with -1.
    """
    epoch_steps = -(-size // batch_size)
    epochs = np.full((-(-steps // epoch_steps), epoch_steps * batch_size), -1, np.int32)
    for epoch in epochs:
        epoch[:size] = rng.permutation(size)
    return epochs.reshape(-1, batch_size)[:steps]


def layer(inputs: int, outputs: int, rng: np.random.RandomState) -> dict[str, np.ndarray]:
    """A kernel [inputs, outputs] and a bias, both uniform within 1 / sqrt(inputs).

    `RandomState(seed)` gives the values of `torch.nn.Linear` after `torch.manual_seed(seed)`.
    """
    uniform = rng.randint(2**32, size=(inputs + 1) * outputs, dtype=np.uint32) % 2**24 / 2**24
    values = ((2 * uniform - 1) / inputs**0.5).astype(np.float32)
    return {"kernel": values[:-outputs].reshape(outputs, inputs).T, "bias": values[-outputs:]}
