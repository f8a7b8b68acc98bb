"""Streaming DiLoCo and slow momentum: what the invariants of all methods do not say."""

import re

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from trajectories import mesh_of, problem, trajectory

import jaxdist as jd
from jaxdist.algorithms.base import bytes_sent


@pytest.mark.medium
def test_one_fragment_at_once_is_diloco(x64):
    optimizers = optax.sgd(0.1, momentum=0.5), optax.sgd(0.7, momentum=0.9, nesterov=True)
    whole = jd.diloco(*optimizers, period=4)
    streaming = jd.streaming_diloco(*optimizers, period=4, fragments=1)
    runs = [trajectory(a, problem(4), devices=2, steps=13)[:2] for a in (whole, streaming)]
    for ours, theirs in zip(*runs, strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=0, atol=1e-12)


def by_name(params):
    """Labels that only an optimizer which sees the names of the parameters can choose."""
    return jax.tree_util.tree_map_with_path(
        lambda path, x: "frozen" if "bias" in jax.tree_util.keystr(path) else "trained", params
    )


BY_LABEL = {"trained": optax.sgd(0.7, momentum=0.9), "frozen": optax.set_to_zero()}
CHOOSING = {
    "labels by path": lambda: optax.multi_transform(BY_LABEL, by_name),
    "a pytree of labels": lambda: optax.multi_transform(
        BY_LABEL, {"bias": "frozen", "w": "trained", "last": "trained"}
    ),
    "a mask by path": lambda: optax.chain(
        optax.sgd(0.7, momentum=0.9),
        optax.masked(
            optax.set_to_zero(), lambda x: jax.tree.map(lambda label: label == "frozen", by_name(x))
        ),
    ),
}


@pytest.mark.medium
@pytest.mark.parametrize("name", cases.sample(CHOOSING, ["labels by path", "a pytree of labels"]))
def test_an_outer_optimizer_sees_the_names_of_the_parameters(name):
    def loss(x, target, key):
        return sum(jnp.sum((leaf - target) ** 2) for leaf in jax.tree.leaves(x)), {}

    optimizers = optax.sgd(0.1), CHOOSING[name]()
    start, ends = {"bias": jnp.ones(2), "w": jnp.ones(3), "last": jnp.ones(())}, []
    for algorithm in (
        jd.diloco(*optimizers, period=2),
        jd.streaming_diloco(*optimizers, period=2, fragments={"bias": 0, "last": 0, "w": 1}),
    ):
        trainer = jd.execute(algorithm, loss, workers=2, mesh=mesh_of(1))
        state = trainer.init(start)
        for _ in range(4):
            state, _ = trainer.step(state, np.arange(2, dtype=np.float32))
        ends.append(trainer.programs.readout(state))
    np.testing.assert_array_equal(ends[1]["bias"], start["bias"])
    np.testing.assert_allclose(ends[1]["w"], ends[0]["w"], rtol=1e-6)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (dict(period=5), "period=5 is not a multiple of the 2 fragments; write period="),
        (dict(delay=4), "delay=4 is not below period=4"),
        (dict(blend=1.0), "blend=1.0"),
        (dict(fragments=4), "fragments=4 of parameters with 2 leaves"),
        (dict(fragments=["a", "b", "a", "b"]), "one label for each leaf"),
        (dict(fragments=0), "fragments=0"),
    ],
)
def test_fragments_that_cannot_work_are_rejected(options, message):
    def start():
        arguments = {"period": 4, "fragments": 2, **options}
        algorithm = jd.streaming_diloco(optax.sgd(0.1), optax.sgd(0.7), **arguments)
        jd.execute(algorithm, cases.loss, workers=4).init([jnp.ones(2), jnp.ones(3)])

    with pytest.raises(ValueError, match=re.escape(message)):
        start()


@pytest.mark.medium
def test_slow_momentum_counts_in_gradients_where_the_learning_rate_changes(x64, standard_promotion):
    data, period, a, b = problem(4), 3, 0.8, 0.6

    def rate(step):
        return 0.1 / (1 + 0.2 * step)

    algorithm = jd.slow_momentum(
        optax.sgd(rate),
        period=period,
        learning_rate=rate,
        slow_learning_rate=a,
        slow_momentum=b,
    )
    readouts = trajectory(algorithm, data, devices=2, steps=12)[1]
    z, u, x = np.ones(5), np.zeros(5), np.ones((4, 5))
    for t in range(12):
        x = x - rate(t) * data.gradient(t, x)
        if (t + 1) % period == 0:
            u = b * u + (z - x.mean(0)) / rate(t)
            z = z - a * rate(t) * u
            x = np.tile(z, (4, 1))
        np.testing.assert_allclose(readouts[t + 1], z, rtol=0, atol=1e-7)


@pytest.mark.medium
def test_slow_momentum_takes_no_rounding_errors_into_a_warm_restart(standard_promotion):
    data, period, b = problem(4), 2, 0.7

    def rate(step):
        return jnp.where(step % 40 < 36, 0.05, 1e-8)

    algorithm = jd.slow_momentum(
        optax.sgd(rate), period=period, learning_rate=rate, slow_momentum=b
    )
    readouts = trajectory(algorithm, data, devices=1, steps=50, dtype=np.float32)[1]
    z, u, x = np.ones(5), np.zeros(5), np.ones((4, 5))
    for t in range(50):
        lr = float(rate(t))
        x = x - lr * data.gradient(t, x)
        if (t + 1) % period == 0:
            d = z - x.mean(0)
            z, u = z - lr * b * u - d, b * u + (d / lr if lr > 1e-8 else 0)
            x = np.tile(z, (4, 1))
        np.testing.assert_allclose(readouts[t + 1], z, rtol=0, atol=1e-5)


@pytest.mark.medium
@pytest.mark.parametrize("delay", cases.sample([0, 1, 2], [2]))
def test_a_scanned_model_follows_the_unrolled_one(x64, delay):
    def loss(params, batch, key):
        x = batch["b"]
        for layer in params["blocks"]:
            x = jnp.tanh(layer @ x)
        return jnp.sum((params["head"] * x - batch["b"]) ** 2), {}

    blocks, data, ends = jax.random.normal(jax.random.key(0), (5, 5, 5)), problem(4), []
    optimizers = optax.sgd(0.01, momentum=0.5), optax.sgd(0.7, momentum=0.9, nesterov=True)
    labels = {"blocks": [0, 1, 0, 1, 0], "head": 0}
    for layers, fragments in ((blocks, jd.layers("blocks", 2)), ([*blocks], labels)):
        algorithm = jd.streaming_diloco(
            *optimizers, period=4, fragments=fragments, delay=delay, blend=0.3
        )
        trainer = jd.execute(algorithm, loss, workers=4, mesh=mesh_of(2))
        state = trainer.init(params := {"blocks": layers, "head": jnp.ones(5)})
        for t in range(10):
            state, _ = trainer.step(state, data.arrays(t))
        sent = [bytes_sent(algorithm, params, t, workers=4) for t in range(8)]
        ends.append((np.asarray(trainer.readout(state)["blocks"]), sent))
    np.testing.assert_allclose(ends[0][0], ends[1][0], rtol=0, atol=1e-12)
    assert ends[0][1] == ends[1][1]
    assert {*ends[0][1]} == {0, 8 * (3 * 25 + 5), 8 * 2 * 25}
    assert (np.abs(ends[0][0] - blocks).max((1, 2)) > 1e-3).all()


@pytest.mark.parametrize(
    ("fragments", "words"),
    [
        (("block", 2), "no parameter has this prefix"),
        (("blocks", 4), r"blocks/w has the shape \(3, 2\)"),
    ],
)
def test_layers_that_are_not_there_are_rejected(fragments, words):
    algorithm = jd.streaming_diloco(
        optax.sgd(0.1), optax.sgd(1.0), period=4, fragments=jd.layers(*fragments)
    )
    with pytest.raises(jd.Refused, match=words):
        jd.execute(algorithm, cases.loss, workers=2).init({"blocks": {"w": jnp.ones((3, 2))}})


@pytest.mark.slow
def test_an_embedding_that_is_spread_moves_like_one_leaf_for_each_fragment():
    def loss(params, target, key):
        return sum(jnp.sum((x - target) ** 2) for x in jax.tree.leaves(params)), {}

    def trained(params, fragments):
        algorithm = jd.streaming_diloco(
            optax.sgd(0.1), optax.sgd(0.7), period=2, fragments=fragments
        )
        trainer = jd.execute(algorithm, loss, workers=2)
        state, _ = trainer.steps(trainer.init(params), np.float32([[1, 4]] * 5))
        return trainer.readout(state), [algorithm.bytes_per_step(params, step) for step in (0, 1)]

    blocks, table = np.float32([[1], [2]]), np.arange(200, dtype=np.float32).reshape(100, 2)
    spread, sent = trained({"blocks": blocks, "table": table}, jd.layers("blocks", 2, spread=True))
    parts = {"blocks": [*blocks], "table": [table[::2], table[1::2]]}
    expected, _ = trained(parts, {"blocks": [0, 1], "table": [0, 1]})
    assert sent == [404, 404]
    for p in (0, 1):
        np.testing.assert_allclose(spread["table"][p::2], expected["table"][p], rtol=1e-6)
