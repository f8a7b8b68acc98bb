"""Eight workers learn to classify signals, such as speech or measurements of a machine.

    jaxdist train signals.py

To get started, replace the signals in `load`, then the model. `jaxdist check signals.py` finds mistakes in
seconds.
"""

from typing import Any

import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd


def load(*, seed: int = 0) -> tuple[dict[str, np.ndarray], dict[str, np.ndarray]]:
    """Examples for training and for testing: signals [examples, samples], int32 labels starting at 0.

    These are synthetic: the label is the number of waves in a signal, minus one.
    """
    draw = np.random.default_rng(seed)
    label = draw.integers(0, 4, 2500).astype(np.int32)
    angle = 2 * np.pi * (label[:, None] + 1) * np.arange(64) / 64
    clean = np.sin(angle + draw.uniform(0, 2 * np.pi, (2500, 1)))
    signal = np.float32(clean + draw.normal(size=clean.shape))
    examples = {"signal": signal, "label": label}
    return {k: x[:2000] for k, x in examples.items()}, {k: x[2000:] for k, x in examples.items()}


def task(workers: int, *, batch_size: int, seed: int) -> jd.tasks.Task:
    """Data, loss and metrics."""
    train, test = load()
    classes = 1 + int(max(train["label"].max(), test["label"].max()))
    model: Any = jd.models.SignalConvNet(classes=classes)
    scale = float(train["signal"].std())

    def logits(params: Any, batch: Any) -> Any:
        return model.apply({"params": params}, batch["signal"].astype(jnp.float32) / scale)

    def loss_fn(params: Any, batch: Any, key: Any) -> Any:  # one worker, on its own examples
        losses = optax.softmax_cross_entropy_with_integer_labels(
            logits(params, batch), batch["label"]
        )
        return losses.mean(), {}

    shards = jd.data.split.iid(train["label"], workers, seed=seed)
    return jd.tasks.Task(
        init=lambda key: model.init(key, jnp.zeros((1, train["signal"].shape[1])))["params"],
        loss_fn=loss_fn,
        stream=jd.data.Stream(train, shards, batch_size=batch_size, seed=seed),
        evaluations={"test": jd.tasks.evaluation.accuracy(logits, test)},
    )


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 3e-3,
    batch_size: int = 16,
    steps: int = 300,
    seed: int = 0,
) -> jd.Experiment:
    """Trains a classifier of signals with data parallelism.

    Args:
      workers: the number of workers
      learning_rate: the learning rate of the optimizer
      batch_size: examples per worker and step
      steps: the steps of the whole run
      seed: of the parameters and the order of the data
    """
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.adam(learning_rate)),
        task=task(workers, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
    )
