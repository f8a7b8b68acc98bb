"""Recommendation: eight workers learn from ratings which items a user likes.

    jaxdist train recommendation.py

To get started, replace the ratings in `load`. `jaxdist check recommendation.py` finds mistakes in seconds.
"""

from typing import Any

import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd

USERS, ITEMS = 1000, 400


def load() -> tuple[dict[str, np.ndarray], dict[str, np.ndarray]]:
    """Ratings for training and for testing: int32 users and items starting at 0, float32 ratings.

    These are synthetic. To read a file with three columns, use `np.loadtxt("ratings.csv", delimiter=",").T`.
    """
    made = jd.data.ratings.synthetic(USERS, ITEMS)
    train = {"user": made.train_users, "item": made.train_items, "rating": made.train_ratings}
    users = np.repeat(np.arange(USERS, dtype=np.int32), made.test_items.shape[1])
    test = {"user": users, "item": made.test_items.ravel(), "rating": made.test_ratings.ravel()}
    return train, test


def task(workers: int, *, batch_size: int, seed: int) -> jd.tasks.Task:
    """Data, loss and metrics."""
    train, test = load()
    users, items = (1 + int(max(train[k].max(), test[k].max())) for k in ("user", "item"))
    model: Any = jd.models.TwoTower(users, items, width=4)
    mean = float(train["rating"].mean())

    def squares(params: Any, batch: Any) -> Any:
        scores = model.apply({"params": params}, batch["user"], batch["item"])
        return {"squared_error": jnp.square(mean + scores - batch["rating"])}

    def loss_fn(params: Any, batch: Any, key: Any) -> Any:  # one worker, on its own examples
        return squares(params, batch)["squared_error"].mean(), {}

    first = jnp.zeros(1, jnp.int32)
    shards = jd.data.split.iid(len(train["user"]), workers, seed=seed)
    return jd.tasks.Task(
        init=lambda key: model.init(key, first, first)["params"],
        loss_fn=loss_fn,
        stream=jd.data.Stream(train, shards, batch_size=batch_size, seed=seed),
        evaluations={"test": jd.tasks.evaluation.mean(squares, test, better="lower")},
    )


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.02,
    batch_size: int = 32,
    steps: int = 600,
    seed: int = 0,
) -> jd.Experiment:
    """Trains a model of ratings with data parallelism.

    Args:
      workers: the number of workers
      learning_rate: the learning rate of the optimizer
      batch_size: examples per worker and step
      steps: the steps of the whole run
      seed: of the parameters and the order of the data
    """
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.adam(learning_rate)),
        task=task(workers, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
    )
