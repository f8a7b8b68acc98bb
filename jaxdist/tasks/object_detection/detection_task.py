"""Object detection: boxes and classes, on composed pages of digits or in your own images."""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist import data, models
from jaxdist.adapter.networks import add_penalty, call_compiled
from jaxdist.data.readers.held_out_files import mark_untested
from jaxdist.errors import Refused
from jaxdist.execution.loss.mixed_precision import keep_targets
from jaxdist.tasks.base import Evaluation, Stream, Task
from jaxdist.tasks.class_counts import describe_classes
from jaxdist.tasks.image_classification.classifier import classifier
from jaxdist.tasks.image_classification.images_task import Split, shards_of
from jaxdist.tasks.image_classification.pretrained_classifier import pretrained_classifier
from jaxdist.tasks.image_classification.shared_images import hold_out_images, list_untested
from jaxdist.tasks.object_detection.average_precision import average_precision, check_installed
from jaxdist.tasks.object_detection.coco import BoxedFiles
from jaxdist.tasks.object_detection.detection_loss import detection_loss, mirrored
from jaxdist.tasks.object_detection.detector import found_boxes
from jaxdist.tasks.object_detection.drawn_boxes import pairs
from jaxdist.tasks.object_detection.prepared_boxes import PreparedBoxes
from jaxdist.tasks.stored_runs import support_stored_runs
from jaxdist.type_aliases import Params
from jaxdist.utils.arguments import check_count

Path = str | os.PathLike[str]
# The default side in pixels of composed pages and of other images; the number of test pages and of images in
# `samples/`.
PAGE_SIDE, SIDE = 64, 256
TEST_PAGES, SAMPLES = 200, 6
# The number of images whose boxes are counted. In a prepared data set each must be read.
COUNTED = 500
# The channels between a pretrained ResNet and the boxes.
PRETRAINED_WIDTH = 64


class DetectionImages(NamedTuple):
    """A stream for training, batches for tests, classes, the mean number of boxes, and `Task.read`."""

    stream: Stream
    test: Callable[[], Iterable[Mapping[str, np.ndarray]]]
    classes: Sequence[str]
    boxes: float
    read: Sequence[str]


@support_stored_runs
def detection(
    folder: Path | None = None,
    annotations: Path | None = None,
    *,
    test_annotations: Path | None = None,
    name: str | None = None,
    workers: int = 1,
    model: Any = None,
    pretrained: Path | None = None,
    side: int | None = None,
    batch_size: int = 16,
    split: Split = "iid",
    concentration: float = 0.1,
    seed: int = 0,
    mirror: bool = False,
    smallest_crop: float = 0.35,
    test_batch_size: int = 50,
    test_pictures: int | None = None,
) -> Task:
    """Object detection: predicts a bounding box and a class for each object in an image.

    Without data of your own, the objects are handwritten digits on pages that are composed during training,
    see `jd.data.scenes`: 1,437 digits for training, and 360 others on the test pages. Your own images are
    decoded by all cores while the devices compute, so a set may be larger than the memory; each process reads
    those of its workers. They are resized to squares, and training takes random crops.

    Args:
      folder: the folder of your own images.
      annotations: a JSON file in COCO format with their boxes, see `jd.data.coco.load`.
      test_annotations: the same for test images. None means a fifth of the images is the test set.
      name: the name of a data set that TFDS has prepared, in place of `folder`: `"tfds:voc/2007"`,
        `"tfds:coco/2017"`.
      workers: the number of workers, which share the images or digits.
      model: a model from images to the `Maps` of `jd.models.Detector`, of any library, as in
        `jd.tasks.images`. None means a small `jd.models.Detector`.
      pretrained: instead of `model`, the name of a pretrained ResNet to start from, such as
        `"timm/resnet18.a1_in1k"`; see `jd.models.load_pretrained`.
      side: the side length in pixels to which images are resized, a multiple of 32. None means 256, and 64
        for pages of digits.
      batch_size: images per worker and step.
      split: how the workers share the images: `"iid"`: at random; `"by_label"`: sorted by class, that of most
        boxes in an image, and cut into shards; `"dirichlet"`: in between.
      concentration: the concentration of the Dirichlet split; smaller values make the workers' data more
        different.
      seed: the seed of the split, the order, the crops and the pages. The test set does not depend on it.
      mirror: whether to mirror half of your images, which helps unless left and right differ, as in text
        and scans.
      smallest_crop: the smallest fraction of an image's area that training sees.
      test_batch_size: the number of test images per batch.
      test_pictures: the number of test images to use. None means all, and 200 pages of digits.

    Returns:
      A `Task`. Batches are `image`, uint8 [workers, batch_size, side, side, 3 or 1]; `box`, float32 [workers,
      batch_size, boxes, 4]: the left, top, right and bottom edge as fractions of the image size; `label`,
      int32, -1 where there is no box; and `crowd`, bool. Its evaluation `test` has the metrics `ap50` and
      `ap` of COCO. `predict` returns a dict of `box`, `score` and `label`, the most confident first.
      `samples` are test images with the true boxes on the left and the predicted boxes on the right.

    Raises:
      Refused: a package, the data or the model is missing, or an argument is out of range.
    """
    check_installed()
    if test_pictures is not None:
        check_count("test_pictures", test_pictures)
    if model is not None and pretrained is not None:
        raise Refused(
            f"model and pretrained={str(pretrained)!r} are both given: pass only one of them"
        )
    shares = partial(
        shards_of, workers=workers, split=split, concentration=concentration, seed=seed
    )
    files = (folder, annotations, test_annotations)
    if name is not None and files != (None, None, None):
        raise Refused(f"name={name!r} and images of your own are both given: pass only one of them")
    if name is None and files == (None, None, None):
        side = PAGE_SIDE if side is None else side
        pictures = _pages(
            shares,
            batch_size=batch_size,
            side=side,
            seed=seed,
            tests=(test_pictures or TEST_PAGES, test_batch_size),
        )
        return _task(pictures, model, pretrained, (side, side, 1))
    side = SIDE if side is None else side
    train, test = own_images(*files) if name is None else _prepared(name, split)
    if test_pictures is not None and test_pictures < len(test):
        test = test.take(np.arange(test_pictures))
    kinds = train.kinds() if isinstance(train, BoxedFiles) else np.zeros(len(train), int)
    stream = data.photographs.PhotographStream(
        train,
        workers=workers,
        batch_size=batch_size,
        side=side,
        seed=seed,
        shards=shares(kinds),
        smallest_crop=smallest_crop,
    )
    whole = data.photographs.central_batches(
        test, side=side, batch_size=test_batch_size, box=data.photographs.whole_box
    )
    sample = sample_examples(train)
    read = [_describe_boxes(train, sample)]
    pictures = DetectionImages(stream, whole, train.classes, mean_box_count(sample), read)
    return _task(pictures, model, pretrained, (side, side, 3), mirror=mirror)


def _pages(
    shares: Callable[[np.ndarray], Sequence[np.ndarray]],
    *,
    batch_size: int,
    side: int,
    seed: int,
    tests: tuple[int, int],
) -> DetectionImages:
    """Makes the data set of composed digit pages. `tests` is (number of test pages, test batch size)."""
    digits = data.digits.load()
    stream = data.scenes.SceneStream(
        digits.train_images,
        digits.train_labels,
        shares(digits.train_labels),
        batch_size=batch_size,
        side=side,
        seed=seed,
    )
    test = data.scenes.held_out_pages(
        digits.test_images, digits.test_labels, side=side, count=tests[0], batch_size=tests[1]
    )
    classes = [*"0123456789"]
    read = [describe_classes("train", digits.train_labels, classes, unit="digits")]
    return DetectionImages(stream, test, classes, float(np.mean(data.scenes.DIGITS)), read)


def sample_examples(source: Any) -> list[dict[str, Any]]:
    """A fixed few hundred images with their boxes."""
    count = min(len(source), COUNTED)
    return source.__getitems__(np.arange(count) * len(source) // count)


def mean_box_count(examples: Sequence[Mapping[str, Any]]) -> float:
    """The mean number of objects in an image."""
    return float(np.mean([np.sum(~example["crowd"]) for example in examples])) or 1.0


def _describe_boxes(source: BoxedFiles | PreparedBoxes, sample: Sequence[Mapping[str, Any]]) -> str:
    """Counts the boxes of each class: all of them if they are in memory, or else those of a sample."""
    images = f"{len(source):,} images"
    if isinstance(source, BoxedFiles):
        labels = source.label
    else:
        labels = np.concatenate([example["label"] for example in sample])
        if len(sample) < len(source):
            images = f"a sample of {len(sample):,} of {images}"
    return describe_classes(f"train, in {images}", labels, source.classes, unit="boxes")


def own_images(
    folder: Path | None, annotations: Path | None, test_annotations: Path | None
) -> tuple[BoxedFiles, BoxedFiles]:
    """Loads the user's training and test images, holding out a fifth if there are no test annotations."""
    if folder is None or annotations is None:
        raise Refused(
            "name the folder of your images and the file of their boxes, in COCO format: --folder pictures "
            "--annotations instances.json"
        )
    train = data.coco.load(folder, annotations)
    if test_annotations is not None:
        test = data.coco.load(folder, test_annotations, classes=train.classes)
        if not len(test.box):
            raise Refused(
                f"{test_annotations} has no boxes, as if they were hidden: give annotations with boxes, such "
                "as those of a validation split"
            )
        paths = [train.folder / file for file in train.files]
        is_untested = mark_untested(paths, (test.folder / file for file in test.files))
        train = train.take(np.flatnonzero(is_untested))
        train = train.take(list_untested(train.folder, train.files, test.folder, test.files))
        return train, test
    held_out = hold_out_images(train.folder, train.files, train.kinds())
    held_out = np.isin(train.files, np.array(train.files)[held_out])  # some are listed twice
    if held_out.all():
        raise Refused(f"{annotations} has {len(train)} images: expected five or more")
    return train.take(np.flatnonzero(~held_out)), train.take(np.flatnonzero(held_out))


def _prepared(name: str, split: Split) -> tuple[PreparedBoxes, PreparedBoxes]:
    """The images of a prepared data set for training and tests."""
    if split != "iid":
        raise Refused(
            f'split={split!r} needs the boxes of all images, which {name} has on disk: write split="iid"'
        )
    return data.prepared_boxes.load(name, "train"), data.prepared_boxes.load(name, "validation")


def _detector(
    pretrained: Path | None, classes: int, shape: tuple[int, int, int]
) -> tuple[Any, Params, dict[str, Any]]:
    """A model, its pretrained parameters, and the color normalization that it expects."""
    if pretrained is None:
        return models.Detector(classes=classes), {}, {}
    loaded = pretrained_classifier(pretrained, classes=classes, side=shape[0])
    if not isinstance(loaded.model, models.ResNet) or shape[-1] != 3:
        raise Refused(
            f"pretrained={str(pretrained)!r}: expected a ResNet such as timm/resnet18.a1_in1k, and your own "
            "images"
        )
    model = models.Detector(loaded.model, classes=classes, width=PRETRAINED_WIDTH)
    backbone = {name: loaded.params[name] for name in loaded.body}
    return model, {"backbone": backbone}, {"mean": loaded.mean, "std": loaded.std}


def _task(
    pictures: DetectionImages,
    model: Any,
    pretrained: Path | None,
    shape: tuple[int, int, int],
    *,
    mirror: bool = False,
) -> Task:
    classes = pictures.classes
    learned, colors = {}, {}
    if model is None:
        model, learned, colors = _detector(pretrained, len(classes), shape)
    functions = classifier(model, shape, field="image", white=255, **colors)

    @keep_targets("box")
    def loss_fn(params: Params, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        batch = mirrored(batch, key) if mirror else batch
        maps, updates = functions.train(params, batch["image"], key)
        centers, sides = detection_loss(maps, batch, pictures.boxes)
        loss, updates = add_penalty(centers + sides, updates)
        return loss, {"center_loss": centers, "side_loss": sides, **updates}

    def predict(params: Params, inputs: jax.Array) -> dict[str, jax.Array]:
        maps: Any = functions.predict(params, inputs)
        return found_boxes(maps)._asdict()

    def measure(params: Params, batch: Any, key: jax.Array) -> dict[str, jax.Array]:
        detected = predict(params, batch["image"])
        truth = {name: jnp.asarray(batch[name]) for name in ("box", "label", "crowd")}
        return truth | {f"found_{name}": x for name, x in detected.items()}

    def samples(params: Params, key: jax.Array) -> dict[str, Any]:
        batch = {name: leaf[:SAMPLES] for name, leaf in next(iter(pictures.test())).items()}
        results = jax.device_get(call_compiled(measure, params, batch, key))
        return {"boxes": [*pairs({**results, "image": batch["image"]}, classes)]}

    test = Evaluation(
        batches=pictures.test,
        measure=measure,
        compute=partial(average_precision, classes=len(classes)),
        merge="stack",
        better={"ap50": "higher", "ap": "higher"},
    )
    return Task(
        init=(lambda key: {**functions.init(key), **learned}) if learned else functions.init,
        loss_fn=loss_fn,
        stream=pictures.stream,
        evaluations={"test": test},
        samples=samples,
        predict=predict,
        example=np.zeros((1, *shape), np.uint8),
        metadata={"classes": [*classes], "side": shape[0]},
        mutable=functions.mutable,
        read=pictures.read,
    )
