"""Learns to generate images like those of a data set, with a diffusion model or a GAN."""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist import data, models
from jaxdist.adapter.networks import call_compiled, copy_model
from jaxdist.errors import Refused
from jaxdist.tasks.base import Task
from jaxdist.tasks.image_classification.images_task import Split, shards_of
from jaxdist.tasks.image_generation.frechet import frechet_distance
from jaxdist.tasks.image_generation.generative_models import Generator, diffusion, gan, nest_updates
from jaxdist.tasks.stored_runs import support_stored_runs
from jaxdist.type_aliases import Params

SHEET = 8  # rows and columns of the sheet of samples


class Images(NamedTuple):
    """The images of a data set.

    Attributes:
      stream: the training images, uint8.
      test: returns the batches of test images.
      shape: the shape of an image.
      white: the largest value.
    """

    stream: Any
    test: Callable[[], Iterable[Any]]
    shape: tuple[int, ...]
    white: int


@dataclass(frozen=True)
class Numbered:
    """A stream that adds the step to each batch, for the warm-up of the weights' moving average.

    Attributes:
      stream: the stream of images.
    """

    stream: Any

    @property
    def workers(self) -> int:
        """The number of workers."""
        return self.stream.workers

    def batch(
        self, step: int, *, workers: Sequence[int] | None = None, examples: slice | None = None
    ) -> dict[str, np.ndarray]:
        """The images of a step, and `step`, int32 [workers, batch_size]."""
        batch = self.stream.batch(step, workers=workers, examples=examples)
        return {**batch, "step": np.full(batch["image"].shape[:2], step, np.int32)}


@support_stored_runs
def generation(
    workers: int,
    *,
    folder: str | os.PathLike[str] | None = None,
    name: str | None = None,
    side: int = 32,
    network: Any = None,
    batch_size: int = 32,
    split: Split = "iid",
    concentration: float = 0.1,
    averaging: float = 0.99,
    seed: int = 0,
    test_batch_size: int = 512,
    train: str = "train",
    test: str = "test",
    data_dir: str | os.PathLike[str] | None = None,
    model: Literal["diffusion", "gan"] = "diffusion",
) -> Task:
    """Image generation for scikit-learn's handwritten digits, your own images, or a TFDS data set.

    Images are generated with a moving average of the parameters, which every worker keeps and never sends.

    Args:
      workers: the number of workers that share the training images.
      folder: the folder of your images, in any format and size, also in subfolders. They are read while
        training. A fifth of them is the test set, unless they are in subfolders such as `train` and `test`.
      name: instead of `folder`, an image data set that TFDS has prepared: `"tfds:celeb_a"`.
      side: the side in pixels to which images are resized. Digits have 8.
      network: a model like `jd.models.DiT`, which is the default, that takes images and times. For a GAN, a
        pair like `jd.models.ImageGenerator` and `jd.models.Critic`. Their library may be any of those that
        `jd.tasks.images` takes.
      batch_size: images per worker and step.
      split: how the workers share the digits: `"iid"`: at random; `"by_label"`: sorted by digit and cut into
        shards; `"dirichlet"`: in between. Images are shared at random.
      concentration: the concentration of the Dirichlet split; smaller values make the workers' data more
        different.
      averaging: the decay of the moving average per step; it is lower at first, so that the initial
        parameters are forgotten.
      seed: the seed of the split and of the order of the images.
      test_batch_size: the number of test images per batch.
      train: the training split of the data set, in TFDS syntax.
      test: its test split.
      data_dir: the folder of all data sets. None means `TFDS_DATA_DIR`, or `~/tensorflow_datasets`.
      model: `"diffusion"`; or `"gan"`, whose subtrees `generator` and `critic` can each have their own
        optimizer with `optax.partition`.

    Returns:
      A `Task`. Batches have `image`, uint8 [workers, batch_size, side, side, channels], and `step`. Its
      evaluation `test` has the metric `frechet_distance` to the test images, and its samples are a
      grid of images. `predict` makes images from 0 to 1 out of normal noise of the same shape.

    Raises:
      Refused: the images cannot be read, or a number is not positive.
    """
    if folder is not None and name is not None:
        raise Refused(
            f"folder={str(folder)!r} and name={name!r} are both given: pass only one of them"
        )
    if folder is None and name is None:
        images = _digits(workers, batch_size, split, concentration, seed)
    else:
        if folder is not None:
            parts = data.image_files.load_unlabelled(folder)
        else:
            load = partial(data.photographs.load, name or "", data_dir=data_dir)
            parts = {"train": load(train), "test": load(test)}
            data.tfds.check_overlap(name or "", train=train, test=test, data_dir=data_dir)
        images = _photographs(parts, workers, batch_size, test_batch_size, side, seed)
    shape = images.shape
    if model == "gan":
        generator, critic = network or (
            models.ImageGenerator(shape[0], shape[2]),
            models.Critic(),
        )
        return _task(gan(generator, critic, shape), images, averaging=averaging)
    if model != "diffusion":
        raise Refused(f'model={model!r}: expected "diffusion" or "gan"')
    if network is None:
        # A small image is a single patch, which is fastest: the transformer then acts as an MLP.
        small = shape[0] <= 8
        network = models.DiT(shape[0], 2, width=256) if small else models.DiT(4)
    return _task(diffusion(network, shape), images, averaging=averaging)


def _digits(workers: int, batch_size: int, split: Split, concentration: float, seed: int) -> Images:
    digits = data.digits.load()
    labels, examples = digits.train_labels, {"image": digits.train_images}
    shards = shards_of(labels, workers, split=split, concentration=concentration, seed=seed)
    return Images(
        data.Stream(examples, shards, batch_size=batch_size, seed=seed),
        lambda: [{"image": digits.test_images}],
        shape=digits.train_images.shape[1:],
        white=16,
    )


def _photographs(
    parts: Mapping[str, Any],
    workers: int,
    batch_size: int,
    test_batch_size: int,
    side: int,
    seed: int,
) -> Images:
    side = data.photographs.check_side(side)
    stream = data.photographs.PhotographStream(
        parts["train"],
        workers=workers,
        batch_size=batch_size,
        side=side,
        seed=seed,
        smallest_crop=0.9,
    )
    test = data.photographs.central_batches(parts["test"], side=side, batch_size=test_batch_size)
    return Images(stream, test, shape=(side, side, 3), white=255)


def _task(made: Generator, images: Images, *, averaging: float) -> Task:
    """The task of a model whose moving average is a mutable collection that the loss updates."""
    shape = images.shape

    def init(key: jax.Array) -> Params:
        trained = made.init(key)
        # The adapter would tie two references to one NNX module.
        return {"trained": trained, "averaged": copy_model(trained)}

    def scaled(batch: Any) -> jax.Array:
        return batch["image"].astype(jnp.float32) * np.float32(2 / images.white) - 1

    def loss_fn(params: Params, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        step = batch["step"][0].astype(jnp.float32)
        kept = jnp.minimum(averaging, (1 + step) / (10 + step))

        def next_average(old: Any, new: Any) -> Any:
            if not (isinstance(old, jax.Array) and jnp.issubdtype(old.dtype, jnp.inexact)):
                return old
            return (kept * old + (1 - kept) * new).astype(old.dtype)

        averaged = jax.tree.map(next_average, params["averaged"], params["trained"])
        loss, updates = made.loss(params["trained"], scaled(batch), key)
        return loss, {"averaged": averaged, **nest_updates("trained", updates)}

    def generate(params: Params, key: jax.Array, number: int) -> jax.Array:
        return made.generate(params["averaged"], jax.random.normal(key, (number, *shape)))

    def predict(params: Params, noise: jax.Array) -> jax.Array:
        return (made.generate(params["averaged"], noise) + 1) / 2

    def samples(params: Params, key: jax.Array) -> dict[str, np.ndarray]:
        noise = jax.random.normal(key, (SHEET * SHEET, *shape))
        return {"sheet": sheet(np.asarray(call_compiled(predict, params, noise)))}

    return Task(
        init=init,
        loss_fn=loss_fn,
        stream=Numbered(images.stream),
        evaluations={"test": frechet_distance(generate, images.test, scaled)},
        samples=samples,
        predict=predict,
        example=np.zeros((1, *shape), np.float32),
        metadata={"side": shape[0]},
        mutable=("averaged", *(f"trained/{path}" for path in made.mutable)),
    )


def sheet(images: np.ndarray) -> np.ndarray:
    """Tiles images into a grid, each enlarged to at least 32 pixels and with a gray border.

    Example:
      >>> sheet(np.zeros((64, 8, 8, 1))).shape
      (272, 272, 1)
    """
    factor = -(-32 // images.shape[1])
    images = images.repeat(factor, axis=1).repeat(factor, axis=2)
    images = np.pad(images, ((0, 0), (1, 1), (1, 1), (0, 0)), constant_values=0.5)
    rows = images.reshape(SHEET, SHEET, *images.shape[1:]).swapaxes(1, 2)
    return rows.reshape(SHEET * images.shape[1], SHEET * images.shape[2], images.shape[3])
