"""Classification of your own images, from one folder for each class, read from disk while training."""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Literal, get_args

import jax
import numpy as np
from jax.experimental import multihost_utils

from jaxdist import data, models
from jaxdist.data.readers.file_search import list_names
from jaxdist.data.record_stream import RecordStream, count_site_workers, shard_records
from jaxdist.errors import Refused
from jaxdist.tasks import evaluation
from jaxdist.tasks.base import Evaluation, Task
from jaxdist.tasks.class_counts import LISTED_CLASSES, describe_classes
from jaxdist.tasks.image_classification import private_images
from jaxdist.tasks.image_classification.augment import Augmentation, flip
from jaxdist.tasks.image_classification.classifier import classifier
from jaxdist.tasks.image_classification.decoding_jobs import Preprocess
from jaxdist.tasks.image_classification.folder_checks import check_images
from jaxdist.tasks.image_classification.images_task import Split, shards_of
from jaxdist.tasks.image_classification.pretrained_classifier import (
    HEADS,
    IMAGENET,
    pretrained_classifier,
)
from jaxdist.tasks.image_classification.shared_images import list_untested
from jaxdist.tasks.record_losses import mark_as_mean
from jaxdist.tasks.stored_runs import support_stored_runs

Layers = Literal["all", "last"]


@support_stored_runs
def image_folder(
    folder: str | os.PathLike[str],
    *,
    workers: int = 1,
    pretrained: str | os.PathLike[str] | None = None,
    model: Any = None,
    classes: Sequence[str] | None = None,
    side: int = 224,
    batch_size: int = 32,
    split: Split = "iid",
    concentration: float = 0.1,
    seed: int = 0,
    augment: Sequence[Augmentation] = (),
    test_batch_size: int = 64,
    smallest_crop: float = 0.35,
    local: bool = False,
    layers: Layers = "all",
    sites: int = 1,
    private: bool = False,
    preprocess: Preprocess | None = None,
) -> Task:
    """Classifies images by the folder that they are in: `cats/1.jpg`, `dogs/2.jpg`.

    The images can have any size, and any format that Pillow reads. They are decoded by all cores while the
    devices compute, so a set may be larger than the memory. Training takes random crops, and tests take the
    central square.

    Args:
      folder: a folder with a subfolder for each class; or with the subfolders `train` and `test`, each of
        which has a subfolder for each class. Without `test`, a fifth of the images of each class is the test
        set. See `jd.data.image_files.load`.
      workers: the number of workers, which share the training images.
      pretrained: the name of a model on Hugging Face, or its folder, see `jd.models.load_pretrained`:
        `"timm/resnet18.a1_in1k"`. It gets a new last layer.
      model: instead of `pretrained`, a model from images [examples, side, side, 3] to logits, of any kind
        that `jd.tasks.images` takes. If both are None, a `jd.models.ResNet` is trained from scratch.
      classes: the names of the classes in the order of the logits. None means those of the folders, sorted.
      side: the side in pixels to which images are resized.
      batch_size: images per worker and step.
      split: how the workers share the images: `"iid"`: at random; `"by_label"`: sorted by class and cut into
        shards; `"dirichlet"`: in between.
      concentration: the concentration of the Dirichlet split; smaller values make the workers' data more
        different.
      seed: the seed of the split, the order and the crops. The test set does not depend on it.
      augment: random changes of the training images on the device, one after the other.
        `(jd.tasks.augment.flip,)` mirrors half of them, which suits photographs, but not letters or scans.
      test_batch_size: the number of test images per batch.
      smallest_crop: the smallest fraction of an image's area that training sees. 0.08 is usual for ImageNet,
        more for small sets.
      local: whether each process has a folder of its own that no other reads, as in hospitals, for its share
        of the workers. It needs `classes`, because a site may lack some. The model is then tested on the
        images of all sites, and each worker's model on those of its own site.
      layers: `"last"` trains only the new last layer of a pretrained model: a step is then several times
        faster on CPU, and a worker sends a few kilobytes. `"all"` is more accurate for images unlike those
        that the model knows.
      sites: the number of sites of `jd.Joint`, if each has its own folder. `workers` counts those of all
        sites, and each site has the weight of its number of training images.
      private: prepares the images for `jd.DPSGD`. It needs `classes`, because the names of the folders are
        data. No image is held out, so without `test` the only evaluation is `train`.
      preprocess: `preprocess(image, rng)` changes each training crop in the process that has decoded it; see
        `jd.data.photographs.PhotographStream`.

    Returns:
      A `Task`. Batches are `image`, uint8 [workers, batch_size, side, side, 3], and `label`, int32. Its
      evaluation `test` has the metric `accuracy`. Its `metadata` are the names of the `classes`, the `side`,
      and the `mean` and `std` of the colors. `jd.data.photographs.read` makes inputs for `predict`.

    Raises:
      Refused: the folder or the model cannot be read, there are fewer than two classes, or the images of a
        class cannot be decoded.
    """
    if model is not None and pretrained is not None:
        raise Refused(f"model and pretrained={str(pretrained)!r} are both given: pass only one")
    if layers not in get_args(Layers):
        raise Refused(f'layers={layers!r}: write "all" or "last"')
    if layers == "last" and pretrained is None:
        raise Refused('layers="last" is for pretrained models; write layers="all"')
    if local and classes is None:
        raise Refused(
            'local=True: expected the names of all classes; write classes=("cats", "dogs")'
        )
    if local and (private or sites != 1):
        raise Refused(
            "local=True: expected neither sites nor differential privacy; leave it out, and "
            "let each hospital be a site"
        )
    if private:
        _check_private(classes, split)
    mine = workers // jax.process_count() if local else count_site_workers(workers, sites)
    data.photographs.check_side(side)
    parts = dict(data.image_files.load(folder, classes=classes, hold_out=not private))
    train = parts.pop("train")
    for part in parts.values():
        train = train.take(list_untested(train.folder, train.files, part.folder, part.files))
    for part in (train, *parts.values()):
        check_images(part)
    if private:
        read = [f"{len(train.classes):,} classes: {list_names(train.classes, LISTED_CLASSES)}"]
    else:
        read = [
            describe_classes(f"{name} of this process" if local else name, x.labels, x.classes)
            for name, x in {"train": train, **parts}.items()
        ]
    if not parts:
        parts = {"train": private_images.select_evaluated(train)}
        read.append(
            "all images are trained on, so the metrics are optimistic; add a folder test next to train"
        )
    params, (mean, std), body = None, IMAGENET, ()
    if pretrained is not None:
        model, params, mean, std, body = pretrained_classifier(
            pretrained, classes=len(train.classes), side=side
        )
    elif model is None:
        model = models.ResNet(classes=len(train.classes))
    functions = classifier(
        model,
        (side, side, 3),
        field="image",
        white=255,
        mean=mean,
        std=std,
        augment=augment,
        params=params,
        largest_label=int(train.labels.max(initial=0)),
    )
    shards = shards_of(train.labels, mine, split=split, concentration=concentration, seed=seed)
    stream = data.photographs.PhotographStream(
        train,
        workers=mine,
        batch_size=batch_size,
        side=side,
        seed=seed,
        shards=shards,
        smallest_crop=smallest_crop,
        preprocess=preprocess,
    )

    def accuracy(part: data.image_files.ImageFiles) -> Evaluation:
        central = partial(data.photographs.central_batches, part, side=side)
        if not local:
            return evaluation.accuracy(functions.logits, central(batch_size=test_batch_size))
        batches = of_sites(
            central(batch_size=mine * test_batch_size), len(part), mine, test_batch_size
        )
        return evaluation.accuracy(functions.logits, batches, weight="weight", per_worker=True)

    task = Task(
        init=functions.init,
        loss_fn=functions.loss_fn,
        stream=data.ProcessLocal(stream, workers=workers) if local or sites > 1 else stream,
        evaluations={name: accuracy(part) for name, part in parts.items()},
        check=partial(data.check_batch, classes=len(train.classes)),
        predict=functions.predict,
        example=np.zeros((1, side, side, 3), np.uint8),
        metadata={"classes": [*train.classes], "side": side, "mean": [*mean], "std": [*std]},
        mutable=functions.mutable,
        frozen=body if layers == "last" else (),
        read=read,
        worker_weights=[len(shard) for shard in shards] if sites > 1 else (),
        not_private="its classes and its test set come from the images; write "
        "jd.tasks.image_folder(..., private=True)",
    )
    if not private:
        return task

    if pretrained is not None and all(change is flip for change in augment):
        mark_as_mean(task.loss_fn)
    order = shard_records(
        len(train), workers=workers, sites=sites, batch_size=batch_size, seed=seed
    )
    read_crops = private_images.make_crop_reader(
        train, side=side, smallest_crop=smallest_crop, preprocess=preprocess
    )
    clip_norm = None
    if params is not None and layers == "last":
        clip_norm = private_images.derive_clip_norm(len(params[HEADS[type(model)]]["kernel"]))
    return task._replace(
        stream=RecordStream(order, read_crops),
        data_digest=partial(private_images.digest_files, train),
        not_private="",
        privacy_unit="image",
        clip_norm=clip_norm,
        intercept="" if pretrained is None else f"{HEADS[type(model)]}/bias",
    )


def _check_private(classes: Sequence[str] | None, split: Split) -> None:
    if classes is None:
        raise Refused(
            "with differential privacy, the names of the classes are not taken from the folders; write "
            'classes=("healthy", "ill")'
        )
    if split != "iid":
        raise Refused(
            f"split={split!r}: with differential privacy, the labels may not decide which worker has an "
            "image; leave it out"
        )


def of_sites(
    batches: Callable[[], Iterable[dict[str, np.ndarray]]], examples: int, workers: int, size: int
) -> Callable[[], Iterator[dict[str, np.ndarray]]]:
    """Pads the local test batches so that every process yields the same number of equal batches.

    Args:
      batches: returns an iterator over batches of workers x size examples. The last may be smaller.
      examples: the number of examples in this process.
      workers: the number of workers in this process, which share the examples.
      size: the examples of each worker and batch.

    Returns:
      A function that returns an iterator over batches `[workers, size, ...]`, with a `weight` that is 0 where
      there is no example.
    """

    def equal_batches() -> Iterator[dict[str, np.ndarray]]:
        rows = workers * size
        numbers = multihost_utils.process_allgather(np.int32(-(-examples // rows)))
        left = iter(batches())
        first = batch = next(left)
        for _ in range(int(np.max(numbers))):
            weight = np.arange(rows) < len(batch["label"])
            padded = {k: np.resize(x, (rows, *x.shape[1:])) for k, x in batch.items()}
            padded["weight"] = weight.astype(np.float32)
            # Consecutive examples go to different workers, so that each has images of every class.
            yield {
                k: x.reshape(size, workers, *x.shape[1:]).swapaxes(0, 1) for k, x in padded.items()
            }
            batch = next(left, {k: x[:0] for k, x in first.items()})

    return equal_batches
