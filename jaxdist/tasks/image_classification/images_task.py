"""Classification of examples that fit in memory: shared by the tasks of images and signals."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Literal, get_args

import numpy as np

from jaxdist import data, models
from jaxdist.errors import Refused
from jaxdist.tasks import evaluation
from jaxdist.tasks.base import Task
from jaxdist.tasks.class_counts import describe_classes
from jaxdist.tasks.image_classification.augment import Augmentation
from jaxdist.tasks.image_classification.classifier import classifier

Split = Literal["iid", "by_label", "dirichlet"]
Examples = dict[str, np.ndarray]


def images(
    train: Examples,
    test: Examples,
    *,
    workers: int,
    batch_size: int,
    split: Split,
    concentration: float,
    seed: int,
    white: int,
    model: Any = None,
    field: str = "image",
    classes: int = 10,
    mean: Sequence[float] = (),
    std: Sequence[float] = (),
    augment: Sequence[Augmentation] = (),
    top: int = 1,
    test_batch_size: int | None = None,
    shares: int | None = None,
    visit: Callable[[int], Any] | None = None,
    class_names: Sequence[str] = (),
) -> Task:
    """Classifies images, by default with an MLP of one hidden layer.

    Args:
      train: `image`, uint8 [examples, height, width, channels], and `label`, int32 [examples], starting at 0.
      test: the same for the test set.
      workers: the number of workers that share the training images.
      batch_size: images per worker and step.
      split: `"iid"`: at random; `"by_label"`: sorted by label and cut into shards; `"dirichlet"`: in between.
      concentration: the concentration of the Dirichlet split; smaller values make the workers' data more
        different.
      seed: the seed of the split and of the order of the images.
      white: the largest pixel value; images are divided by it on the device.
      model: from images to logits: a module of Flax Linen, Flax NNX or Equinox, a function of a key that
        makes one of the last two, a transformed function of Haiku, or a model of Keras. It may have batch
        norms and dropout. None means `models.MLP()`, 64 hidden units, 10 classes.
      field: the key of the images, or of other inputs of the model, in `train` and `test`.
      classes: the number of classes; the labels of the first batch are checked.
      mean: the mean of each channel, from 0 to 1: subtracted on the device after the division by `white`.
      std: the standard deviation of each channel: the result is divided by it.
      augment: random changes of the training images, such as `jd.tasks.augment.flip`, one after the other.
      top: also evaluate whether the label is among this many of the largest logits: 5 adds `top_5_accuracy`.
      test_batch_size: test images per batch. None means all at once.
      shares: the number of shards of the training images. None means one per worker.
      visit: see `jd.data.Stream`.
      class_names: the names of the classes, in the order of the labels. Empty means their numbers.

    Returns:
      A `Task`. Batches are `image`, uint8 [workers, batch_size, ...], and `label`, int32. Its evaluation
      `test` has the metric `accuracy`. If the images are uint8, `jaxdist predict` takes image files.

    Raises:
      Refused: the split is unknown, or `workers` or `batch_size` is not positive.
    """
    parts = workers if shares is None else shares
    shards = shards_of(train["label"], parts, split=split, concentration=concentration, seed=seed)
    functions = classifier(
        models.MLP() if model is None else model,
        train[field].shape[1:],
        field=field,
        white=white,
        mean=mean,
        std=std,
        augment=augment,
        largest_label=int(np.max(train["label"])) if _has_classes(train, classes) else 0,
    )
    test_accuracy = evaluation.accuracy(functions.logits, test, top=top, batch_size=test_batch_size)
    metadata = _describe_pixels(train[field], white) if field == "image" else {}
    names = [str(name) for name in class_names]
    if names:
        metadata["classes"] = names
    counts = [
        describe_classes(part, examples["label"], names, unit=f"{field}s")
        for part, examples in (("train", train), ("test", test))
        if _has_classes(examples, max(classes, len(names)))
    ]
    return Task(
        init=functions.init,
        loss_fn=functions.loss_fn,
        stream=data.Stream(train, shards, batch_size=batch_size, seed=seed, visit=visit),
        evaluations={"test": test_accuracy},
        check=partial(data.check_batch, classes=classes),
        predict=functions.predict,
        example=train[field][:1],
        metadata=metadata,
        mutable=functions.mutable,
        read=counts,
        private_lines=counts,
    )


def name_data_set(task: Task, name: str) -> Task:
    """Records in the metadata of a task the name by which it has found its data."""
    return task._replace(metadata={"built_in_data": name, **task.metadata})


def _has_classes(examples: Any, classes: int) -> bool:
    """Whether the labels can be counted. Others are rejected later, unless the user replaces the loss."""
    labels = np.asarray(examples.get("label") if isinstance(examples, Mapping) else None)
    is_integer = labels.ndim == 1 and labels.dtype.kind in "iu"
    return is_integer and bool(np.all((labels >= 0) & (labels < classes)))


def _describe_pixels(images: np.ndarray, white: int) -> dict[str, Any]:
    """The metadata by which a file becomes such an image; empty if no file can."""
    has_channels = images.ndim == 4 and images.shape[-1] <= 4
    if images.dtype != np.uint8 or not (has_channels or images.ndim == 3):
        return {}
    return {"image_shape": [*images.shape[1:]], "white": int(white)}


def shards_of(
    labels: np.ndarray, workers: int, *, split: Split, concentration: float, seed: int
) -> list[np.ndarray]:
    """The indices of each worker's examples, by the name of the split; see `images`."""
    if split == "iid":
        return data.split.iid(labels, workers, seed=seed)
    if split == "by_label":
        return data.split.by_label(labels, workers, seed=seed)
    if split == "dirichlet":
        return data.split.dirichlet(labels, workers, concentration=concentration, seed=seed)
    raise Refused(f"split={split!r} is unknown; write one of {', '.join(get_args(Split))}")
