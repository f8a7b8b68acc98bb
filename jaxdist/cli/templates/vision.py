"""Classifies images with data parallelism, on all devices.

    jaxdist train vision.py
    jaxdist train vision.py --steps 2000 --workdir runs/longer

To get started, replace the images in `load`, then the model. `jaxdist check vision.py` finds mistakes in
seconds.
"""

from typing import Any

import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn

import jaxdist as jd


class Model(nn.Module):
    """Maps images [examples, height, width, channels] to the logits of the classes."""

    classes: int

    @nn.compact
    def __call__(self, images: Any) -> Any:
        """The logits, [examples, classes]."""
        x = images.reshape(len(images), -1)
        x = nn.relu(nn.Dense(64)(x))
        return nn.Dense(self.classes)(x)


def load() -> tuple[dict[str, np.ndarray], dict[str, np.ndarray]]:
    """Examples for training and for testing: images of any size, and int32 labels starting at 0."""
    digits = jd.data.digits.load()
    train = {"image": digits.train_images, "label": digits.train_labels}
    return train, {"image": digits.test_images, "label": digits.test_labels}


def task(*, batch_size: int, seed: int) -> jd.tasks.Task:
    """Data, loss and metrics."""
    train, test = load()
    model = Model(classes=1 + int(max(train["label"].max(), test["label"].max())))
    white = float(train["image"].max())

    def logits(params: Any, batch: Any) -> Any:
        return model.apply({"params": params}, batch["image"].astype(jnp.float32) / white)

    def loss_fn(params: Any, batch: Any, key: Any) -> Any:
        losses = optax.softmax_cross_entropy_with_integer_labels(
            logits(params, batch), batch["label"]
        )
        return losses.mean(), {}

    return jd.tasks.Task(
        init=lambda key: model.init(key, jnp.zeros((1, *train["image"].shape[1:])))["params"],
        loss_fn=loss_fn,
        stream=jd.data.Stream(train, batch_size=batch_size, seed=seed),
        evaluations={"test": jd.tasks.evaluation.accuracy(logits, test)},
    )


def experiment(
    *,
    learning_rate: float = 0.1,
    batch_size: int = 256,
    steps: int = 600,
    seed: int = 0,
) -> jd.Experiment:
    """Trains an image classifier with data parallelism.

    Args:
      learning_rate: the learning rate of the optimizer
      batch_size: the examples of a step, on all devices together
      steps: the steps of the whole run
      seed: of the parameters and the order of the data
    """
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(learning_rate, momentum=0.9)),
        task=task(batch_size=batch_size, seed=seed),
        steps=steps,
        seed=seed,
    )
