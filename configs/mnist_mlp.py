"""Eight workers learn MNIST by gossip with Adam: an MLP 784-64-10, batches of 32, five epochs.

    jaxdist train configs/mnist_mlp.py

MNIST must be prepared once. This downloads 11 MB and needs TensorFlow, which training does not need:

    pip install -c constraints.txt '.[prepare]'
    jaxdist data prepare mnist

Without a network, the second command lists the four files to download by hand, and the folder to put them in.
Accuracy and time on MNIST are not measured. The tests run this config on synthetic images of the same shape.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 1e-3,
    batch_size: int = 32,
    epochs: int = 5,
    train: str = "train",
    test: str = "test",
    seed: int = 0,
) -> jd.Experiment:
    """Eight workers learn MNIST by gossip with Adam: an MLP 784-64-10, batches of 32, five epochs.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the learning rate of each worker's optimizer
      batch_size: the examples per worker and step
      epochs: the passes over the training data
      train: the training split, in the syntax of TFDS
      test: the test split, in the syntax of TFDS
      seed: the seed of the initial model and of the batches
    """
    task = jd.tasks.mnist(workers, batch_size=batch_size, train=train, test=test, seed=seed)
    examples = len(task.stream.examples["label"])
    steps = epochs * examples // (workers * batch_size)
    return jd.Experiment(
        algorithm=jd.gossip(optax.adam(learning_rate), jd.topology.one_peer_exponential(workers)),
        task=task,
        steps=steps,
        workers=workers,
        seed=seed,
    )
