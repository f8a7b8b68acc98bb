"""Federated learning: five hospitals train a diagnostic model, and their patients' data stay with them.

    jaxdist train medicine.py

To get started, replace the patients in `load`. `jaxdist check medicine.py` finds mistakes in seconds.
"""

from typing import Any

import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd

Hospital = dict[str, np.ndarray]


def load(hospitals: int, *, seed: int = 0) -> tuple[list[Hospital], list[Hospital]]:
    """The patients of each hospital, for training and for testing: float32 features, and label 1 for ill."""
    table = jd.data.breast_cancer.load()
    parts = []
    for features, label in (
        (table.train_features, table.train_labels),
        (table.test_features, table.test_labels),
    ):
        rows = jd.data.split.iid(label, hospitals, seed=seed)
        parts.append([{"features": features[some], "label": label[some]} for some in rows])
    return parts[0], parts[1]


def task(workers: int, *, batch_size: int, seed: int) -> jd.tasks.Task:
    """Data, loss and metrics."""
    train, test = load(workers)
    model: Any = jd.models.MLP(features=(1,))  # a logistic regression

    def logits(params: Any, batch: Any) -> Any:
        return model.apply({"params": params}, batch["features"])[:, 0]

    def loss_fn(params: Any, batch: Any, key: Any) -> Any:  # one hospital, on its own patients
        labels = batch["label"].astype(jnp.float32)
        return optax.sigmoid_binary_cross_entropy(logits(params, batch), labels).mean(), {}

    def joined(hospitals: list[Hospital]) -> tuple[Hospital, list[np.ndarray]]:
        """All patients, and for each hospital the places of its own."""
        ends = np.cumsum([len(hospital["label"]) for hospital in hospitals])
        every = {k: np.concatenate([hospital[k] for hospital in hospitals]) for k in hospitals[0]}
        return every, np.split(np.arange(ends[-1]), ends[:-1])

    patients, shards = joined(train)
    return jd.tasks.Task(
        init=lambda key: model.init(key, jnp.zeros((1, patients["features"].shape[1])))["params"],
        loss_fn=loss_fn,
        stream=jd.data.Stream(patients, shards, batch_size=batch_size, seed=seed),
        evaluations={  # also for each hospital: hospitals of unequal size are padded, with weight 0
            "test": jd.tasks.evaluation.binary(
                logits, jd.data.deal(*joined(test)), mask="weight", per_worker=True
            )
        },
    )


def experiment(
    *,
    workers: int = 5,
    learning_rate: float = 0.1,
    local_steps: int = 20,
    batch_size: int = 16,
    steps: int = 400,
    seed: int = 0,
) -> jd.Experiment:
    """Trains a diagnostic model by federated averaging.

    Args:
      workers: the number of hospitals
      learning_rate: the learning rate of the optimizer
      local_steps: the steps between two averagings
      batch_size: examples per worker and step
      steps: the steps of the whole run
      seed: of the parameters and the order of the data
    """
    return jd.Experiment(
        algorithm=jd.federated(optax.sgd(learning_rate), local_steps=local_steps),
        task=task(workers, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
    )
