"""Credit scoring: eight lenders train one model without sharing their customers' data.

    jaxdist train credit.py

To get started, replace the loans in `load`. `jaxdist check credit.py` finds mistakes in seconds.
"""

from typing import Any

import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd


def load(*, seed: int = 0) -> tuple[dict[str, np.ndarray], dict[str, np.ndarray]]:
    """Loans for training and for testing: float32 features near 0, and int32 labels, 1 for a bad loan.

    These are synthetic. For real ones, run `pip install scorecardpy` and call `jd.data.german_credit.load()`.
    """
    draw = np.random.default_rng(seed)
    features = draw.normal(size=(5000, 20)).astype(np.float32)
    odds = features @ draw.normal(size=20) / 4 - 1.5
    label = (draw.uniform(size=5000) < 1 / (1 + np.exp(-odds))).astype(np.int32)
    examples = {"features": features, "label": label}
    return {k: x[:4000] for k, x in examples.items()}, {k: x[4000:] for k, x in examples.items()}


def task(workers: int, *, batch_size: int, seed: int) -> jd.tasks.Task:
    """Data, loss and metrics."""
    train, test = load()
    model: Any = jd.models.MLP(features=(16, 1))

    def logits(params: Any, batch: Any) -> Any:
        return model.apply({"params": params}, batch["features"])[:, 0]

    def loss_fn(params: Any, batch: Any, key: Any) -> Any:  # one lender, on its own loans
        labels = batch["label"].astype(jnp.float32)
        return optax.sigmoid_binary_cross_entropy(logits(params, batch), labels).mean(), {}

    # Lenders with different fractions of bad loans; `split.iid` would make them alike.
    shards = jd.data.split.dirichlet(train["label"], workers, concentration=3.0, seed=seed)
    return jd.tasks.Task(
        init=lambda key: model.init(key, jnp.zeros((1, train["features"].shape[1])))["params"],
        loss_fn=loss_fn,
        stream=jd.data.Stream(train, shards, batch_size=batch_size, seed=seed),
        evaluations={"test": jd.tasks.evaluation.binary(logits, test)},
    )


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.05,
    local_steps: int = 10,
    batch_size: int = 32,
    steps: int = 400,
    seed: int = 0,
) -> jd.Experiment:
    """Trains a credit model by federated averaging.

    Args:
      workers: the number of lenders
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
