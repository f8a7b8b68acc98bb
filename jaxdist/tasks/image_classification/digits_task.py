"""Scikit-learn's handwritten digits: a task that trains in seconds, without a download."""

from typing import Any, Literal, get_args

from jaxdist import data, models
from jaxdist.algorithms.local_updates.client_sampling import Cohort
from jaxdist.errors import Refused
from jaxdist.tasks.base import Task
from jaxdist.tasks.image_classification.images_task import Split, images, name_data_set

Model = Literal["mlp", "resnet", "vit", "inception"]


def digits(
    workers: int | None = None,
    *,
    model: Model | Any = "mlp",
    batch_size: int = 32,
    split: Split = "iid",
    concentration: float = 0.1,
    seed: int = 0,
    cohort: Cohort | None = None,
    local_steps: int = 1,
) -> Task:
    """Classifies handwritten digits: 1,437 training and 360 test images of 8x8.

    Args:
      workers: the number of workers that share the training images. None gives global batches.
      model: `"mlp"`: one hidden layer of 64 units, 4,810 parameters; `"resnet"`: three residual blocks,
        77,754; `"vit"`: two transformer blocks on 16 patches, 58,138; `"inception"`: two modules, 19,210.
        Or a model of your own, as in `jd.tasks.images`.
      batch_size: the images of a step; with `workers`, those of each worker.
      split: `"iid"`: at random; `"by_label"`: sorted by digit and cut into shards; `"dirichlet"`: in between.
      concentration: the concentration of the Dirichlet split; smaller values make the workers' data more
        different.
      seed: the seed of the split and of the order of the images.
      cohort: the result of `jd.cohort`, for more clients than workers: the images are split over the clients,
        and each worker uses the images of the client drawn for it.
      local_steps: steps per round; a new cohort is drawn in each round.

    Returns:
      A `Task`. Batches are `image`, uint8 [(workers,) batch_size, 8, 8, 1], and `label`, int32.

    Raises:
      Refused: the model or the split is unknown, or `workers` or `batch_size` is not positive.

    Example:
      >>> digits().stream.batch(0)["label"].shape
      (32,)
      >>> digits(4, split="by_label").stream.batch(0)["label"].shape
      (4, 32)
    """
    networks: dict[str, Any] = {
        "mlp": models.MLP(),
        "resnet": models.ResNet(
            blocks=(1, 1, 1), width=16, classes=10, small_images=True, groups=8
        ),
        "vit": models.ViT(patch=2, layers=2, heads=4, width=48, classes=10),
        "inception": models.Inception(
            stages=(((16, 16, 24, 8, 8, 8),), ((32, 16, 32, 8, 16, 16),)),
            stem=(16, 16, 16),
            classes=10,
            small_images=True,
        ),
    }
    if isinstance(model, str) and model not in networks:
        raise Refused(f"model={model!r} is unknown; write one of {', '.join(get_args(Model))}")
    if workers is None and (split != "iid" or cohort is not None):
        raise Refused("a split or a cohort needs the number of workers; write digits(8, ...)")
    loaded = data.digits.load()
    task = images(
        {"image": loaded.train_images, "label": loaded.train_labels},
        {"image": loaded.test_images, "label": loaded.test_labels},
        workers=1 if workers is None else workers,
        batch_size=batch_size,
        split=split,
        concentration=concentration,
        seed=seed,
        white=16,
        model=networks[model] if isinstance(model, str) else model,
        shares=None if cohort is None else cohort.clients,
        visit=None if cohort is None else lambda step: cohort(step // local_steps),
        class_names=[*"0123456789"],
    )
    if workers is None:
        stream = data.Stream(task.stream.examples, batch_size=batch_size, seed=seed)
        task = task._replace(stream=stream)
    return name_data_set(task, "digits")
