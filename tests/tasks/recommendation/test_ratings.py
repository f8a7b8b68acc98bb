"""Recommendation: ratings that no set shares, metrics from their definitions, and tables split by rows."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.errors import Refused
from jaxdist.tasks.recommendation.ratings_task import ranking


def test_every_user_rates_each_item_once_in_either_set():
    made = jd.data.ratings.synthetic(users=50, items=30, rated=12, held_out=4)
    for user in range(50):
        items = [*made.train_items[made.train_users == user], *made.test_items[user]]
        assert len({*items}) == len(items) == 12
    assert {*np.unique(made.train_ratings)} <= {*np.arange(1, 5.5, 0.5)}


@pytest.mark.parametrize("counts", [{"rated": 10, "held_out": 10}, {"rated": 500}, {"users": 0}])
def test_impossible_numbers_are_rejected(counts):
    with pytest.raises(Refused, match="held_out < rated <= items"):
        jd.data.ratings.synthetic(**counts)


def test_a_worker_has_all_ratings_of_its_users():
    stream = jd.tasks.ratings(8, split="by_user").stream
    owners = [{*stream.examples["user"][shard].tolist()} for shard in stream.shards]
    assert sum(map(len, owners)) == len(set.union(*owners)) == 1000
    assert sum(map(len, stream.shards)) == 30_000


@pytest.mark.medium
def test_the_metrics_are_those_of_their_definitions():
    task = jd.tasks.ratings(2)
    evaluation = task.evaluations["test"]
    (batch,) = evaluation.batches()
    params = jax.jit(task.init)(jax.random.key(0))
    rows = jax.device_get(jax.jit(evaluation.measure)(params, batch, jax.random.key(0)))
    metrics = evaluation.compute(rows)

    def gain(ratings):
        return ((2.0**ratings - 1) / np.log2(np.arange(2, 12))).sum()

    best = [
        gain(ratings[np.argsort(-scores)]) / gain(np.sort(ratings)[::-1])
        for scores, ratings in zip(rows["score"], rows["rating"], strict=True)
    ]
    assert metrics["ndcg"] == pytest.approx(np.mean(best), abs=1e-6)
    squares = np.square(np.float64(rows["score"]) - rows["rating"])
    assert metrics["rmse"] == pytest.approx(squares.mean() ** 0.5, rel=1e-6)


def test_equal_scores_rank_as_the_mean_of_all_orders():
    """In the order of the columns a model that knows nothing would be as good as its data are sorted."""
    ratings = np.float32([[5, 3, 1], [1, 5, 3]])
    made = ranking(lambda params, batch: params, {"rating": ratings})

    def ndcg(scores):
        rows = {"score": np.float32([scores] * 2), "rating": ratings}
        return made.compute(rows)["ndcg"]

    orders = [*itertools.permutations(range(3))]
    assert ndcg([1, 1, 1]) == pytest.approx(np.mean([*map(ndcg, orders)]))
    assert ndcg([2, 1, 1]) == pytest.approx((ndcg([2, 1, 0]) + ndcg([2, 0, 1])) / 2)


@pytest.mark.slow
def test_tables_split_by_rows_give_the_same_steps(standard_promotion):
    task = jd.tasks.ratings(2, hidden=(8,))
    mesh = jax.make_mesh((2, 4), ("worker", "model"))
    params = jax.jit(task.init)(jax.random.key(0))
    reached = []
    for options in ({}, {"mesh": mesh, "sharding": jd.models.embedding_sharding("model", 4)}):
        trainer = jd.execute(jd.all_reduce(optax.adam(0.01)), task.loss_fn, workers=2, **options)
        state = trainer.init(jax.tree.map(jnp.copy, params))
        state, _ = trainer.steps(state, task.stream.batches(0, 3))
        reached.append(trainer.readout(state))
    whole, split = reached
    assert split["user_embedding"].addressable_shards[0].data.shape == (250, 4)
    for a, b in zip(jax.tree.leaves(whole), jax.tree.leaves(split), strict=True):
        np.testing.assert_allclose(a, b, atol=1e-5)
