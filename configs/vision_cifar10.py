"""Eight workers learn CIFAR-10 with ResNet-18: the mean of all gradients in every step.

    jaxdist train configs/vision_cifar10.py

The data set must be prepared once. This downloads 163 MB and needs TensorFlow, which training does not need:

    pip install -c constraints.txt '.[prepare]'
    jaxdist data prepare cifar10

Images are moved by up to four pixels and mirrored at random (He et al., arXiv:1512.03385, section 4.2). The
learning rate rises for a twelfth of the steps, and falls to zero as a cosine.
Accuracy and time are not measured. The tests run this config on synthetic images of the same shape.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.1,
    batch_size: int = 32,
    epochs: int = 60,
    train: str = "train",
    test: str = "test",
    seed: int = 0,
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
    """
    task = jd.tasks.tfds_images(
        workers,
        name="tfds:cifar10",
        model=jd.models.ResNet(classes=10, small_images=True),
        batch_size=batch_size,
        seed=seed,
        mean=(0.491, 0.482, 0.447),
        std=(0.247, 0.243, 0.262),
        augment=(jd.tasks.augment.shift(4), jd.tasks.augment.flip),
        top=5,
        test_batch_size=1000,
        train=train,
        test=test,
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
