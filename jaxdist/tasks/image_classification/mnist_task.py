"""MNIST from TFDS: 60,000 handwritten digits, which must be prepared once."""

import os
from typing import Any

from jaxdist.tasks.base import Task
from jaxdist.tasks.image_classification.images_task import Split
from jaxdist.tasks.image_classification.tfds_images_task import tfds_images


def mnist(
    workers: int,
    *,
    batch_size: int = 32,
    split: Split = "iid",
    concentration: float = 0.1,
    seed: int = 0,
    train: str = "train",
    test: str = "test",
    data_dir: str | os.PathLike[str] | None = None,
    model: Any = None,
) -> Task:
    """Classifies handwritten digits: 60,000 training and 10,000 test images of 28x28, 50,890 parameters.

    LeCun et al., Gradient-Based Learning Applied to Document Recognition, Proceedings of the IEEE 86, 1998.

    Args:
      workers: the number of workers that share the training images.
      batch_size: images per worker and step.
      split: `"iid"`: at random; `"by_label"`: sorted by digit and cut into shards; `"dirichlet"`: in between.
      concentration: the concentration of the Dirichlet split; smaller values make the workers' data more
        different.
      seed: the seed of the split and of the order of the images.
      train: the training split in TFDS syntax, for example `"train[:90%]"`.
      test: the test split, for example `"train[90%:]"` while choosing a learning rate.
      data_dir: the folder of all data sets. None means `TFDS_DATA_DIR`, or `~/tensorflow_datasets`.
      model: see `jd.tasks.images`. None means an MLP with 64 hidden units.

    Returns:
      A `Task`. Batches are `image`, uint8 [workers, batch_size, 28, 28, 1], and `label`, int32.

    Raises:
      Refused: MNIST is not prepared (the message shows the command), or see `tasks.digits`.
    """
    return tfds_images(
        workers,
        name="tfds:mnist",
        model=model,
        batch_size=batch_size,
        split=split,
        concentration=concentration,
        seed=seed,
        train=train,
        test=test,
        data_dir=data_dir,
    )
