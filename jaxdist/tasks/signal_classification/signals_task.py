"""MNIST-1D: a task that tells apart models with and without a prior for local structure."""

from typing import Any, Literal, get_args

from jaxdist import data, models
from jaxdist.errors import Refused
from jaxdist.tasks.base import Task
from jaxdist.tasks.image_classification.images_task import Split, images, name_data_set

Model = Literal["linear", "mlp", "cnn", "gru"]


def signals(
    workers: int,
    *,
    model: Model | Any = "cnn",
    shuffled: bool = False,
    batch_size: int = 13,
    split: Split = "iid",
    concentration: float = 0.1,
    seed: int = 0,
) -> Task:
    """Classifies signals of 40 samples into ten classes: 4,000 for training and 1,000 for testing.

    Greydanus and Kobak, Scaling Down Deep Learning with MNIST-1D, ICML 2024. arXiv:2011.14439

    Args:
      workers: the number of workers that share the training signals.
      model: `"linear"`: logistic regression, 410 parameters; `"mlp"`: two hidden layers of 100 units, 15,210;
        `"cnn"`: three convolutions of 25 channels, 5,210; `"gru"`: a bidirectional GRU with 6 units, 5,110.
        Or a model of your own, as in `jd.tasks.images`.
      shuffled: whether to apply one fixed permutation to the samples of every signal.
      batch_size: signals per worker and step.
      split: `"iid"`: at random; `"by_label"`: sorted by class and cut into shards; `"dirichlet"`: in between.
      concentration: the concentration of the Dirichlet split; smaller values make the workers' data more
        different.
      seed: the seed of the split and of the order of the signals.

    Returns:
      A `Task`. Batches are `signal`, float32 [workers, batch_size, 40], and `label`, int32. Its evaluation
      `test` has the metric `accuracy`.

    Raises:
      Refused: the package `mnist1d` is not installed, the model or the split is unknown, or `workers` or
        `batch_size` is not positive.

    Example:
      >>> task = signals(8, split="by_label")
      >>> task.stream.batch(0)["signal"].shape
      (8, 13, 40)
    """
    networks: dict[str, Any] = {
        "linear": models.MLP(features=(10,)),
        "mlp": models.MLP(features=(100, 100, 10), residual=True),
        "cnn": models.SignalConvNet(),
        "gru": models.GRU(),
    }
    if isinstance(model, str) and model not in networks:
        raise Refused(f"model={model!r} is unknown; write one of {', '.join(get_args(Model))}")
    loaded = data.mnist1d.load(shuffled=shuffled)
    task = images(
        {"signal": loaded.train_signals, "label": loaded.train_labels},
        {"signal": loaded.test_signals, "label": loaded.test_labels},
        workers=workers,
        batch_size=batch_size,
        split=split,
        concentration=concentration,
        seed=seed,
        white=1,
        model=networks[model] if isinstance(model, str) else model,
        field="signal",
        class_names=[*"0123456789"],
    )
    return name_data_set(task, "mnist1d")
