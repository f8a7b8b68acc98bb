"""Classification of any TFDS data set of images of one size, which must be prepared once."""

import os
from collections.abc import Sequence
from typing import Any

from jaxdist import data
from jaxdist.data.tfds_reading import arrays, split_checks
from jaxdist.data.tfds_reading.folder import Folder
from jaxdist.errors import Refused
from jaxdist.tasks.base import Task
from jaxdist.tasks.image_classification.augment import Augmentation
from jaxdist.tasks.image_classification.images_task import Split, images, name_data_set


def tfds_images(
    workers: int,
    *,
    name: str,
    model: Any,
    classes: int = 10,
    batch_size: int = 32,
    split: Split = "iid",
    concentration: float = 0.1,
    seed: int = 0,
    mean: Sequence[float] = (),
    std: Sequence[float] = (),
    augment: Sequence[Augmentation] = (),
    top: int = 1,
    test_batch_size: int | None = None,
    train: str = "train",
    test: str = "test",
    label: str = "label",
    data_dir: str | os.PathLike[str] | None = None,
) -> Task:
    """Classifies the images of a data set that TFDS has prepared, with any model.

    All images are held in memory as uint8. So they must have one size, as those of `tfds:cifar10`,
    `tfds:svhn_cropped`, `tfds:emnist/balanced` or `tfds:imagenet_resized/64x64`.

    Args:
      workers: the number of workers that share the training images.
      name: the name of the data set, see `jd.data.tfds.load`.
      model: a model from images [examples, height, width, channels] to logits, as in `jd.tasks.images`, for
        example `jd.models.ResNet(classes=10, small_images=True)`.
      classes: the number of classes.
      batch_size: images per worker and step.
      split: `"iid"`: at random; `"by_label"`: sorted by label and cut into shards; `"dirichlet"`: in between.
      concentration: the concentration of the Dirichlet split; smaller values make the workers' data more
        different.
      seed: the seed of the split and of the order of the images.
      mean: the mean of each channel, from 0 to 1; subtracted from images that are scaled to this range.
      std: the standard deviation of each channel; the images are divided by it after that.
      augment: random changes of the training images, one after the other: `(jd.tasks.augment.flip,)`.
      top: 5 adds the metric `top_5_accuracy`.
      test_batch_size: test images per batch. None means all at once.
      train: the training split in TFDS syntax, for example `"train[:90%]"`.
      test: the test split, for example `"train[90%:]"` while choosing a learning rate.
      label: the feature that is predicted, for data sets with several.
      data_dir: the folder of all data sets. None means `TFDS_DATA_DIR`, or `~/tensorflow_datasets`.

    Returns:
      A `Task`. Batches are `image`, uint8 [workers, batch_size, height, width, channels], and `label`, int32.
      Its evaluation `test` has the metric `accuracy`, and its `metadata` have the names of the `classes`.

    Raises:
      Refused: the data set is not prepared (the message shows the command), its images differ in size, the
        labels of a split are hidden, or see `tasks.digits`.
    """
    folder = Folder(data.tfds.find(name, data_dir=data_dir), name)
    examples = [_load_images(folder, part, label=label) for part in (train, test)]
    split_checks.check_overlap(folder, train, test)
    task = images(
        *examples,
        workers=workers,
        batch_size=batch_size,
        split=split,
        concentration=concentration,
        seed=seed,
        white=255,
        model=model,
        classes=classes,
        mean=mean,
        std=std,
        augment=augment,
        top=top,
        test_batch_size=test_batch_size,
        class_names=arrays.load_class_names(folder, label),
    )
    return name_data_set(task, name)


def _load_images(folder: Folder, split: Any, *, label: str) -> dict[str, Any]:
    dense = arrays.load_dense(folder, split, ["image", label])
    for feature in ("image", label):
        if feature not in dense.arrays:
            reason = dense.left_out.get(feature, "it contains other features")
            raise Refused(
                f"{folder.name} has no numeric feature {feature!r} of a fixed shape ({reason}): expected "
                "images of one size, each with a class; for images of any size write jd.tasks.photographs"
            )
    split_checks.check_labels(dense.arrays[label], name=folder.name, split=split)
    return {"image": dense.arrays["image"], "label": dense.arrays[label]}
