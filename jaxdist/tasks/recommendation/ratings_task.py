"""Recommendation: learns the taste of users from ratings, and ranks items for each of them."""

from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist import data
from jaxdist.execution.loss.mixed_precision import keep_targets
from jaxdist.models import TwoTower
from jaxdist.tasks import evaluation
from jaxdist.tasks.base import Evaluation, Task
from jaxdist.utils.arguments import check_choice

Split = Literal["iid", "by_user"]
RANKED = 10


def ratings(
    workers: int,
    *,
    width: int = 4,
    hidden: tuple[int, ...] = (),
    batch_size: int = 64,
    penalty: float = 0.02,
    split: Split = "iid",
    seed: int = 0,
) -> Task:
    """Predicts the ratings of 1,000 users for 400 items by matrix factorization, or by a two-tower model.

    The ratings are synthetic, see `jd.data.ratings.synthetic`: 30 of each user for training and 10 for
    testing. The loss of a rating is the squared error plus `penalty` times the squared norms of its user's
    and its item's vector.

    The evaluation `test` has two metrics. `rmse` is the root mean squared error of the test ratings. `ndcg`
    is the mean over users of NDCG@10 with the gains 2^rating - 1: 1 if the ten test items of a user are in
    the order of the ratings.

    Args:
      workers: the number of workers that share the training ratings.
      width: the size of the vectors.
      hidden: the widths of hidden layers, for a two-tower model.
      batch_size: ratings per worker and step.
      penalty: the strength of the L2 penalty on vectors.
      split: `"iid"`: ratings at random; `"by_user"`: each worker has all ratings of some users.
      seed: the seed of the split over workers and of the order of the ratings.

    Returns:
      A `Task`. Batches are `user` and `item`, int32 [workers, batch_size], and `rating`, float32.

    Raises:
      Refused: the split is unknown, or `workers` or `batch_size` is not positive.

    Example:
      >>> task = ratings(4, split="by_user")
      >>> users = task.stream.batch(0)["user"]
      >>> users.shape, bool(set(users[0].tolist()) & set(users[1].tolist()))
      ((4, 64), False)
    """
    check_choice("split", split, Split)
    loaded = data.ratings.synthetic()
    users, items = len(loaded.test_items), int(loaded.train_items.max()) + 1
    network: Any = TwoTower(users, items, width=width, hidden=hidden)
    mean = float(loaded.train_ratings.mean())
    examples = {
        "user": loaded.train_users,
        "item": loaded.train_items,
        "rating": loaded.train_ratings,
    }
    if split == "iid":
        shards = data.split.iid(len(loaded.train_users), workers, seed=seed)
    else:
        owned = data.split.iid(users, workers, seed=seed)
        shards = [np.flatnonzero(np.isin(loaded.train_users, some)) for some in owned]

    def init(key: jax.Array) -> Any:
        none = jnp.zeros(1, jnp.int32)
        return network.init(key, none, none)["params"]

    def predict(params: Any, pairs: Any) -> jax.Array:
        return mean + network.apply({"params": params}, pairs["user"], pairs["item"])

    @keep_targets("rating")
    def loss_fn(params: Any, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        errors = jnp.square(predict(params, batch) - batch["rating"])
        used = [params[f"{tower}_embedding"][batch[tower]] for tower in ("user", "item")]
        norms = sum(jnp.sum(jnp.square(vectors), -1) for vectors in used)
        return jnp.mean(errors + penalty * norms), {}

    test = {
        "user": np.arange(users, dtype=np.int32)[:, None],
        "item": loaded.test_items,
        "rating": loaded.test_ratings,
    }
    return Task(
        init=init,
        loss_fn=loss_fn,
        stream=data.Stream(examples, shards, batch_size=batch_size, seed=seed),
        evaluations={"test": ranking(predict, test)},
        predict=predict,
        example={"user": test["user"][:1], "item": test["item"][:1]},
        not_private="its lists of users and items come from the records",
    )


def ranking(predict: Any, examples: dict[str, np.ndarray]) -> Evaluation:
    """The metrics `rmse` and `ndcg` of the ratings that each user has given to some items.

    Args:
      predict: `predict(params, examples)` returns scores [users, items].
      examples: arrays [users, ...]; `rating` is [users, items], from 0 up.

    Example:
      >>> seen = {"rating": np.float32([[5, 3, 1], [4, 4, 2]])}
      >>> made = ranking(lambda params, batch: params, seen)
      >>> rows = made.measure(jnp.float32([[4, 3, 2], [2, 4, 5]]), seen, None)
      >>> {name: round(value, 3) for name, value in made.compute(jax.device_get(rows)).items()}
      {'rmse': 1.581, 'ndcg': 0.884}
    """

    def measure(params: Any, batch: Any, key: jax.Array) -> Any:
        return {"score": predict(params, batch), "rating": batch["rating"]}

    def compute(merged: Any) -> dict[str, float]:
        from sklearn.metrics import ndcg_score  # slow to import

        errors = np.float64(merged["score"]) - merged["rating"]
        if not np.isfinite(errors).all():
            return {"rmse": float("nan"), "ndcg": float("nan")}
        gains = 2.0 ** merged["rating"] - 1
        ranked = np.sort(merged["score"], -1)
        distinct = bool((ranked[:, 1:] > ranked[:, :-1]).all())
        return {
            "rmse": float(np.sqrt(np.mean(errors**2))),
            # Averaging over the orders of tied scores takes ten times as long.
            "ndcg": float(ndcg_score(gains, merged["score"], k=RANKED, ignore_ties=distinct)),
        }

    return Evaluation(
        batches=evaluation.batched(examples),
        measure=measure,
        compute=compute,
        merge="stack",
        better={"rmse": "lower", "ndcg": "higher"},
    )
