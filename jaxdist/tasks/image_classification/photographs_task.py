"""Classification of photographs of any size from TFDS, such as ImageNet, read from disk while training."""

import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import numpy as np

from jaxdist import data
from jaxdist.data.tfds_reading import split_checks
from jaxdist.data.tfds_reading.arrays import list_class_names
from jaxdist.data.tfds_reading.split_checks import spread_rows
from jaxdist.data.tfds_reading.streamed_batches import StreamedBatches
from jaxdist.tasks import evaluation
from jaxdist.tasks.base import Task
from jaxdist.tasks.class_counts import describe_classes
from jaxdist.tasks.image_classification.augment import Augmentation, flip
from jaxdist.tasks.image_classification.classifier import Classifier, classifier
from jaxdist.tasks.image_classification.decoding_jobs import Decoder, Preprocess


def photographs(
    workers: int,
    *,
    name: str,
    model: Any,
    classes: int = 1000,
    side: int = 224,
    batch_size: int = 32,
    seed: int = 0,
    mean: Sequence[float] = (0.485, 0.456, 0.406),
    std: Sequence[float] = (0.229, 0.224, 0.225),
    augment: Sequence[Augmentation] = (flip,),
    top: int = 5,
    test_batch_size: int = 256,
    train: str = "train",
    test: str = "validation",
    data_dir: str | os.PathLike[str] | None = None,
    preprocess: Preprocess | None = None,
    decoder: Decoder = "pillow",
    streaming: bool = False,
    open_shards: int | None = None,
) -> Task:
    """Classifies photographs, with any model. A process on each core decodes them.

    Training uses random crops, see `jd.data.photographs`, and mirrors half of them. Tests use the central
    square. The photographs are split evenly at random over the workers.

    Args:
      workers: the number of workers.
      name: the name of a data set that TFDS has prepared, with features `image` and `label`:
        `"tfds:imagenet2012"`.
      model: a model from images [examples, side, side, 3] to logits, as in `jd.tasks.images`.
      classes: the number of classes.
      side: the side in pixels to which crops are resized.
      batch_size: photographs per worker and step.
      seed: the seed of the split, the order and the crops.
      mean: the mean of each channel, from 0 to 1; subtracted on the device. The default is that of ImageNet.
      std: the standard deviation of each channel; the result is divided by it.
      augment: random changes of the training images on the device, one after the other.
      top: 5 adds the metric `top_5_accuracy`, unless the model has fewer than five classes; 1 adds nothing.
      test_batch_size: the number of test images per batch.
      train: the training split in TFDS syntax, for example `"train[:99%]"`.
      test: the test split.
      data_dir: the folder of all data sets. None means `TFDS_DATA_DIR`, or `~/tensorflow_datasets`.
      preprocess: `preprocess(image, rng)` changes each training crop in the process that has decoded it; see
        `jd.data.photographs.PhotographStream`.
      decoder: `"opencv"` decodes the training images faster, and with slightly other pixels.
      streaming: each host fetches only the shards that it needs next, as it should from a bucket. The
        photographs then have another order; see docs/scale/streaming.md.
      open_shards: for streaming, see `jd.data.tfds.stream`.

    Returns:
      A `Task`. Batches are `image`, uint8 [workers, batch_size, side, side, 3], and `label`, int32. Its
      `metadata` are those of `jd.tasks.image_folder`. A run counts the classes in a sample of each split.

    Raises:
      Refused: the data set is not prepared (the message shows the command), or a number is not positive.
    """
    load = partial(data.photographs.load, name, data_dir=data_dir, streaming=streaming)
    train_source: Any = load(train)
    test_source: Any = load(test)
    sources = {"train": train_source, "test": test_source}
    order: dict[str, Any] = {
        "workers": workers,
        "batch_size": batch_size,
        "seed": seed,
        "open_shards": open_shards,
    }
    check = partial(split_checks.check_sampled_labels, name=name, classes=classes)
    if streaming:
        batches = StreamedBatches(train_source.data_source, **order)
        samples = {
            "train": _check_first_shards(batches, partial(check, train_source), name=name),
            "test": check(test_source, spread_rows([test_source.data_source.get_rows(0)])),
        }
    else:
        samples = {part: check(x, spread_rows([range(len(x))])) for part, x in sources.items()}
    names = list_class_names(sources["train"].dataset_info.features["label"])
    counts = [describe_classes(x, samples[x], names, total=len(sources[x])) for x in sources]
    data.tfds.check_overlap(name, train=train, test=test, data_dir=data_dir)

    functions = classifier(
        model,
        (side, side, 3),
        field="image",
        white=255,
        mean=mean,
        std=std,
        augment=augment,
        largest_label=int(samples["train"].max(initial=0)),
    )
    example = np.zeros((1, side, side, 3), np.uint8)
    # The names are asked first, because tracing a large model takes seconds.
    if top == 5 and len(names) < top and _count_logits(functions, example) < top:
        top = 1
    central = data.photographs.central_batches(test_source, side=side, batch_size=test_batch_size)
    stream = data.photographs.PhotographStream(
        train_source, side=side, preprocess=preprocess, decoder=decoder, **order
    )
    return Task(
        init=functions.init,
        loss_fn=functions.loss_fn,
        stream=stream,
        evaluations={"test": evaluation.accuracy(functions.logits, central, top=top)},
        check=partial(data.check_batch, classes=classes),
        predict=functions.predict,
        example=example,
        metadata={
            "built_in_data": name,
            "classes": names,
            "side": int(side),
            "mean": [*map(float, mean)],
            "std": [*map(float, std)],
        },
        mutable=functions.mutable,
        read=counts,
        private_lines=counts,
        data_digest=(lambda: train_source.data_source.digest) if streaming else None,
    )


def _count_logits(functions: Classifier, example: np.ndarray) -> int:
    def predict(key: jax.Array, images: jax.Array) -> jax.Array:
        return functions.predict(functions.init(key), images)

    return jax.eval_shape(predict, jax.random.key(0), example).shape[-1]


def _check_first_shards(
    batches: StreamedBatches, check: Callable[[np.ndarray], np.ndarray], *, name: str
) -> np.ndarray:
    """Returns `check(rows)`, the labels of a sample, for the shards that the first batch needs anyway."""
    records = batches.records
    rows = spread_rows([records.get_rows(shard) for shard in batches.list_first_shards()])
    labels = check(rows)
    mixed = batches.order.lanes // batches.order.workers
    if mixed < len(records.sizes):
        split_checks.check_shards_are_mixed(
            labels, records.find_shards(rows), name=name, mixed=mixed
        )
    return labels
