"""Sixteen workers on a ring learn CIFAR-10 with ResNet-20 and batch norms, as in papers on gossip.

    jaxdist train configs/vision_resnet_gossip.py

Model and numbers are those of the code of Koloskova et al., Decentralized Deep Learning with Arbitrary
Communication Compression, ICLR 2020 (github.com/epfml/ChocoSGD): 128 images for each worker; a learning rate
of 0.1 for 64 images, reached in 5 of 300 epochs and divided by 10 after 150 and 225; Nesterov momentum;
weight decay for all but norms and biases. Every worker has its own running statistics, which are not sent.
`jaxdist data prepare cifar10` prepares the data set once, see vision_cifar10.
Accuracy and time are not measured. The tests run this config on synthetic images of the same shape.
"""

from functools import partial
from typing import Any

import jax
import optax
from flax import linen as nn

import jaxdist as jd


class ResNet20(nn.Module):
    """Three stages of three residual blocks; a module that takes `train` may have running statistics."""

    @nn.compact
    def __call__(self, x: Any, *, train: bool) -> Any:
        """The logits [examples, 10] of images [examples, 32, 32, 3]."""
        norm = partial(nn.BatchNorm, use_running_average=not train, momentum=0.9, epsilon=1e-5)
        conv = partial(nn.Conv, kernel_size=(3, 3), padding=1, use_bias=False)
        x = nn.relu(norm()(conv(16)(x)))
        for channels in (16, 32, 64):
            for _ in range(3):
                strides = channels // x.shape[-1]  # 2 where a stage begins, but for the first
                y = nn.relu(norm()(conv(channels, strides=strides)(x)))
                y = norm()(conv(channels)(y))
                if strides > 1:
                    x = norm()(nn.Conv(channels, (1, 1), strides=strides, use_bias=False)(x))
                x = nn.relu(x + y)
        return nn.Dense(10)(x.mean((1, 2)))


def experiment(
    *,
    workers: int = 16,
    learning_rate: float = 0.1,
    batch_size: int = 128,
    epochs: int = 300,
    train: str = "train",
    test: str = "test",
    seed: int = 0,
) -> jd.Experiment:
    """Sixteen workers on a ring learn CIFAR-10 with ResNet-20 and batch norms, as in papers on gossip.

    The learning rate is that of 64 images.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the peak of the learning rate for a global batch of 64; it grows with the batch
      batch_size: the examples per worker and step
      epochs: the passes over the training data
      train: the training split, in the syntax of TFDS
      test: the test split, in the syntax of TFDS
      seed: the seed of the initial model and of the batches
    """
    task = jd.tasks.tfds_images(
        workers,
        name="tfds:cifar10",
        model=ResNet20(),
        batch_size=batch_size,
        seed=seed,
        mean=(0.491, 0.482, 0.447),
        std=(0.247, 0.243, 0.262),
        augment=(jd.tasks.augment.shift(4), jd.tasks.augment.flip),
        test_batch_size=1000,
        train=train,
        test=test,
    )
    epoch = len(task.stream.examples["label"]) // (workers * batch_size)
    steps = epochs * epoch
    peak, warm_up = learning_rate * workers * batch_size / 64, steps // 60
    falls = {steps // 2 - warm_up: 0.1, steps * 3 // 4 - warm_up: 0.1}
    schedule = optax.join_schedules(
        [
            optax.linear_schedule(learning_rate, peak, warm_up),
            optax.piecewise_constant_schedule(peak, falls),
        ],
        [warm_up],
    )
    rule = optax.chain(
        optax.add_decayed_weights(1e-4, lambda params: jax.tree.map(lambda x: x.ndim > 1, params)),
        optax.sgd(schedule, momentum=0.9, nesterov=True),
    )
    return jd.Experiment(
        algorithm=jd.gossip(rule, jd.topology.ring(workers)),
        task=task,
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=epoch,
        save_every=epoch,
        schedules={"learning_rate": schedule},
        execution=jd.Execution(spread_examples="auto"),
    )
