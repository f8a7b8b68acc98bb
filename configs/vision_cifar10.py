"""Eight workers learn CIFAR-10 with ResNet-18: the mean of all gradients in every step.

    jaxdist train configs/vision_cifar10.py

The data set must be prepared once. This downloads 163 MB and needs TensorFlow, which training does not need:

    pip install -c constraints.txt '.[prepare]'
    jaxdist data prepare cifar10

Images are moved by up to four pixels and mirrored at random (He et al., arXiv:1512.03385, section 4.2). The
learning rate rises for a twelfth of the steps, and falls to zero as a cosine.

With `--clients` it is FedAvg with one local epoch of plain SGD, at a constant rate and without augmentation.
This is the benchmark of pfl-research (Granqvist et al., arXiv:2404.06430), with 1,500 rounds of 50 clients:

    jaxdist train configs/vision_cifar10.py --model cnn --clients 1000 --workers 50 \\
        --batch-size 10 --epochs 75

Accuracy and time on CIFAR-10 are not measured. The tests run this config on synthetic images of that shape.
"""

import dataclasses
from typing import Literal

import jax
import optax
from flax import linen as nn

import jaxdist as jd

MEAN = (0.491, 0.482, 0.447)
STD = (0.247, 0.243, 0.262)


class CNN(nn.Module):
    """The `simple_cnn` of pfl-research, which has 1.6 million parameters."""

    @nn.compact
    def __call__(self, x: jax.Array, train: bool = False) -> jax.Array:
        """The logits of a batch of images."""
        glorot = nn.initializers.glorot_uniform()
        for channels in (32, 64):
            x = nn.relu(nn.Conv(channels, (3, 3), padding="VALID", kernel_init=glorot)(x))
        examples, height, width, channels = x.shape
        x = x.reshape(examples, height // 2, 2, width // 2, 2, channels).max(axis=(2, 4))
        x = nn.Dropout(0.25, deterministic=not train)(x).reshape(examples, -1)
        x = nn.relu(nn.Dense(128, kernel_init=glorot)(x))
        x = nn.Dropout(0.5, deterministic=not train)(x)
        return nn.Dense(10, kernel_init=glorot)(x)


def federate(
    task: jd.tasks.Task, *, workers: int, rounds: int, learning_rate: float, seed: int
) -> jd.Experiment:
    """FedAvg for a task that has one shard for each client, with an evaluation after every tenth round."""
    shards = task.stream.shards
    local_steps = max(len(shards[0]) // task.stream.batch_size, 1)
    cohort = jd.cohort(len(shards), workers, seed)
    stream = dataclasses.replace(task.stream, visit=lambda step: cohort(step // local_steps))
    return jd.Experiment(
        algorithm=jd.federated(
            optax.sgd(learning_rate), local_steps=local_steps, clients=len(shards), seed=seed
        ),
        task=task._replace(stream=stream),
        steps=rounds * local_steps,
        workers=workers,
        seed=seed,
        evaluate_every=10 * local_steps,
        evaluate_workers=False,
        # A checkpoint holds the model of every worker.
        save_every=1500 * local_steps,
    )


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.1,
    batch_size: int = 32,
    epochs: int = 60,
    train: str = "train",
    test: str = "test",
    seed: int = 0,
    model: Literal["resnet", "cnn"] = "resnet",
    clients: int | None = None,
) -> jd.Experiment:
    """Eight workers learn CIFAR-10 with ResNet-18: the mean of all gradients in every step.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the peak of the learning rate
      batch_size: the examples per worker and step
      epochs: the passes over the training data
      train: the training split, in the syntax of TFDS
      test: the test split, in the syntax of TFDS
      seed: the seed of the initial model and of the batches
      model: ResNet-18, or a small CNN with dropout
      clients: train by FedAvg with so many clients, of which each worker runs one in a round
    """
    network = CNN() if model == "cnn" else jd.models.ResNet(classes=10, small_images=True)
    task = jd.tasks.tfds_images(
        clients or workers,
        name="tfds:cifar10",
        model=network,
        batch_size=batch_size,
        seed=seed,
        mean=MEAN,
        std=STD,
        augment=() if clients else (jd.tasks.augment.shift(4), jd.tasks.augment.flip),
        top=5,
        test_batch_size=1000,
        train=train,
        test=test,
    )
    if clients:
        rounds = epochs * clients // workers
        return federate(
            task, workers=workers, rounds=rounds, learning_rate=learning_rate, seed=seed
        )

    epoch = len(task.stream.examples["label"]) // (workers * batch_size)
    steps = epochs * epoch
    schedule = optax.warmup_cosine_decay_schedule(0, learning_rate, steps // 12, steps)
    rule = optax.chain(
        optax.add_decayed_weights(5e-4), optax.sgd(schedule, momentum=0.9, nesterov=True)
    )
    return jd.Experiment(
        algorithm=jd.all_reduce(rule),
        task=task,
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=epoch,
        save_every=epoch,
        schedules={"learning_rate": schedule},
        execution=jd.Execution(spread_examples="auto"),
    )
