"""Click prediction: whether an advertisement is clicked, from numbers and categories, by DLRM."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist import data
from jaxdist.errors import Refused
from jaxdist.models import DLRM
from jaxdist.tasks import evaluation
from jaxdist.tasks.base import Task

SMALL = DLRM(rows=data.clicks.ROWS)


def clicks(workers: int, *, model: DLRM = SMALL, batch_size: int = 128, seed: int = 0) -> Task:
    """Predicts clicks from 13 numbers and 26 categories: 200,000 examples for training, 20,000 for testing.

    The examples are synthetic, see `jd.data.clicks.synthetic`. The loss is the cross entropy. The evaluation
    `test` is `evaluation.binary`: `auc`, `log_loss` and others. The log-odds from which the labels were drawn
    have an AUC of 0.808 and a log loss of 0.489.

    Args:
      workers: the number of workers that share the training examples, at random.
      model: a `DLRM` with 26 features. Larger tables than the default are possible: the examples use the
        first rows.
      batch_size: examples per worker and step.
      seed: the seed of the split over workers and of the order of the examples.

    Returns:
      A `Task`. Batches are `dense`, float32 [workers, batch_size, 13], `category`, int32
      [workers, batch_size, 26], and `label`, int32 [workers, batch_size].

    Raises:
      Refused: a table of the model has fewer rows than the data have categories.

    Example:
      >>> clicks(4).stream.batch(0)["category"].shape
      (4, 128, 26)
    """
    needed = data.clicks.ROWS
    if len(model.rows) != len(needed) or any(np.less(model.rows, needed)):
        raise Refused(
            f"the model has rows={model.rows}: expected tables for {len(needed)} features with at least the "
            "rows of the data; write DLRM(rows=jd.data.clicks.ROWS)"
        )
    loaded = data.clicks.synthetic()
    network: Any = model

    def init(key: jax.Array) -> Any:
        return network.init(key, *(jnp.asarray(x[:1]) for x in loaded[:2]))["params"]

    def predict(params: Any, batch: Any) -> jax.Array:
        return network.apply({"params": params}, batch["dense"], batch["category"])

    def loss_fn(params: Any, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        logits = predict(params, batch)
        labels = batch["label"].astype(logits.dtype)
        return optax.sigmoid_binary_cross_entropy(logits, labels).mean(), {}

    names = ("dense", "category", "label")
    examples = dict(zip(names, loaded[:3], strict=True))
    test = dict(zip(names, loaded[3:6], strict=True))
    return Task(
        init=init,
        loss_fn=loss_fn,
        stream=data.Stream(
            examples,
            data.split.iid(len(loaded.train_labels), workers, seed=seed),
            batch_size=batch_size,
            seed=seed,
        ),
        evaluations={"test": evaluation.binary(predict, test, batch_size=4000)},
        predict=predict,
        example={name: test[name][:1] for name in names[:2]},
    )
