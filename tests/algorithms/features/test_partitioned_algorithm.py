"""Entries of the parameters that are not trained: state that the loss updates, and frozen weights."""

from unittest import mock

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from support.alternating_workers import every_other

import jaxdist as jd
from jaxdist.algorithms.features import partitioned_algorithm
from jaxdist.execution.sent_bytes import sent_bytes
from jaxdist.testing import laws

W, STEPS = 4, 5
ROWS = np.random.default_rng(0).normal(size=(STEPS, W, 6, 3)).astype(np.float32)
SHIFT = np.float32([0.5, -1.0, 2.0])


def start():
    stats = {"steps": jnp.int32([2**24]), "mean": jnp.zeros(3), "seen": jnp.array(False)}
    return {"x": jnp.ones(3), "b": jnp.zeros(3), "shift": SHIFT, "stats": stats}


def loss_at(x, shift, rows):
    return jnp.mean(((x - shift)[None] - rows) ** 2)


def loss(params, rows, key):
    stats = params["stats"]
    new = {
        "steps": stats["steps"] + 1,
        "mean": 0.5 * stats["mean"] + 0.5 * rows.mean(0).astype(jnp.float32),
        "seen": ~stats["seen"] | True,
    }
    return loss_at(params["x"] + params["b"], params["shift"], rows), {"stats": new}


def plain_loss(params, rows, key):
    return loss_at(params["x"] + params["b"], SHIFT, rows), {}


def trained(algorithm, **options):
    """The trainer, its last state, and which workers took part in each step."""
    trainer = jd.execute(
        algorithm, loss, workers=W, mutable="stats", frozen="shift", metrics="workers", **options
    )
    state, active = trainer.init(start()), []
    for rows in ROWS:
        state, metrics = trainer.step(state, rows)
        active.append(metrics.get("active", np.ones(W, bool)))
        assert "stats" not in metrics["workers"]
    return trainer, state, np.array(active)


def means(active):
    """The moving average of each worker, over the steps in which it took part."""
    mean = np.zeros((W, 3))
    for rows, there_is in zip(ROWS, active, strict=True):
        mean = np.where(there_is[:, None], 0.5 * mean + 0.5 * rows.mean(1), mean)
    return mean


@pytest.mark.medium
@cases.by_default(cases.FIRST_OF_FAMILIES[:3], cases.FIRST)
def test_every_method_trains_the_rest_and_keeps_the_state_of_each(name, label, standard_promotion):
    algorithm = cases.case(name, label).make(W)
    trainer, state, active = trained(algorithm)
    plain = jd.execute(algorithm, plain_loss, workers=W)
    other = plain.init({"x": jnp.ones(3), "b": jnp.zeros(3)})
    for rows in ROWS:
        other, _ = plain.step(other, rows)
    readout = trainer.readout(state)
    np.testing.assert_allclose(readout["x"], plain.readout(other)["x"], rtol=1e-5, atol=1e-6)
    assert trainer.gradient_at(state).keys() == {"x", "b"}
    assert readout["shift"].tolist() == SHIFT.tolist()
    each = trainer.evaluated_at(state)["stats"]
    np.testing.assert_allclose(each["mean"], means(active), rtol=1e-5, atol=1e-6)
    assert (each["steps"][:, 0] == 2**24 + active.sum(0)).all()
    np.testing.assert_allclose(readout["stats"]["mean"], means(active).mean(0), atol=1e-6)
    assert readout["stats"]["steps"].dtype == np.int32
    assert readout["stats"]["seen"]


METHODS = {
    "one gradient": lambda: jd.all_reduce(optax.sgd(0.1)),
    "one model each": lambda: jd.gossip(optax.sgd(0.1), jd.topology.ring(W)),
    "idle workers": lambda: every_other_entry(),
}


def every_other_entry():
    algorithm = every_other()

    def update(grads, state, **given):
        return algorithm.update(grads["x"], state, **given)

    return algorithm._replace(
        init=lambda params: algorithm.init(params["x"]),
        gradient_at=lambda state: {"x": algorithm.gradient_at(state), "b": jnp.zeros(3)},
        readout=lambda state: {"x": algorithm.readout(state), "b": jnp.zeros(3)},
        update=update,
    )


@pytest.mark.medium
@pytest.mark.parametrize("devices", cases.sample([1, 4], [1]))
@pytest.mark.parametrize("method", METHODS)
def test_all_workers_can_share_the_mean_of_the_state(method, devices):
    mesh = jax.sharding.Mesh(np.array(jax.devices()[:devices]), ("worker",))
    trainer, state, active = trained(METHODS[method](), average_mutable=True, mesh=mesh)
    mean = np.zeros(3)
    for rows, delivers in zip(ROWS, active, strict=True):
        mean = 0.5 * mean + 0.5 * rows[delivers].mean((0, 1))
    each = trainer.evaluated_at(state)["stats"]
    np.testing.assert_allclose(each["mean"], np.tile(mean, (W, 1)), rtol=1e-5, atol=1e-6)
    assert each["steps"].ravel().tolist() == [2**24 + STEPS] * W


@pytest.mark.medium
@pytest.mark.parametrize("method", METHODS)
def test_the_mean_of_the_state_is_among_the_declared_bytes(method):
    algorithm = METHODS[method]()
    if algorithm.bytes_per_step is None:
        algorithm = algorithm._replace(bytes_per_step=lambda params, step: 0)
    for average in (False, True):
        trainer, *_ = trained(algorithm, average_mutable=average)
        held = laws.declared_bytes(trainer, start(), ROWS[0], steps=2)
        assert held.measured.endswith("a step, as in the program")


@pytest.mark.medium
@pytest.mark.parametrize("method", cases.sample([*METHODS], ["one gradient"]))
def test_microbatches_and_half_precision_leave_the_state_exact(method):
    trainer, state, active = trained(
        METHODS[method](), accumulate=3, compute_dtype=jnp.bfloat16, batch_axes=0
    )
    each = trainer.evaluated_at(state)["stats"]
    assert {x.dtype for x in jax.tree.leaves(each)} == {np.dtype(t) for t in ("f4", "i4", "?")}
    assert (each["steps"][:, 0] == 2**24 + active.sum(0)).all()
    np.testing.assert_allclose(each["mean"], means(active), rtol=0.02, atol=0.02)


@pytest.mark.medium
def test_a_frozen_subtree_is_in_the_state_once_and_no_constant(standard_promotion):
    width = 300
    params = {
        "params": {
            "body": np.ones((width, width), np.float32),
            "head": np.ones((width, 2), np.float32),
        }
    }

    def loss(params, x, key):
        return jnp.mean((x @ params["params"]["body"] @ params["params"]["head"]) ** 2), {}

    algorithm = jd.gossip(optax.adam(0.1), jd.topology.ring(W))
    trainer = jd.execute(algorithm, loss, workers=W, frozen=["params/body"])
    state, x = trainer.init(params), np.ones((W, 2, width), np.float32)
    sizes = [x.size for x in jax.tree.leaves(state)]
    assert sizes.count(width * width) == 1
    assert max(size for size in sizes if size != width * width) <= W * width * 2
    assert len(trainer.lower(params, x).as_text()) < 200_000
    state, _ = trainer.step(state, x)
    assert trainer.readout(state)["params"]["head"][0, 0] != 1
    assert algorithm.bytes_per_step is not None
    assert trainer.algorithm.bytes_per_step(params, 0) == algorithm.bytes_per_step(
        {"params": {"head": params["params"]["head"]}}, 0
    )


@pytest.mark.slow
def test_a_frozen_subtree_is_split_over_the_devices_of_a_worker():
    width = 256
    x = np.random.default_rng(0).normal(size=(2, 4, width)).astype(np.float32)

    def init():
        base = jax.random.normal(jax.random.key(0), (width, width))
        return {"base": base, "head": jnp.zeros((width, 8)), "mean": jnp.zeros(width)}

    def loss(params, x, key):
        features = x @ params["base"]
        mean = 0.9 * params["mean"] + 0.1 * features.mean(0)
        return jnp.mean((features @ params["head"] - 1) ** 2), {"mean": mean}

    def trained(mesh):
        algorithm = jd.gossip(optax.sgd(0.001), jd.topology.complete(2))
        named = {"frozen": ["base"], "mutable": ["mean"]}
        trainer = jd.execute(algorithm, loss, workers=2, mesh=mesh, **named)
        state = trainer.init(init)
        for _ in range(3):
            state, _ = trainer.step(state, x)
        return state, jax.device_get(trainer.readout(state))

    state, split = trained(jax.make_mesh((2, 2), ("worker", "fsdp")))
    assert "fsdp" in state.shared.frozen["base"].sharding.spec
    _, whole = trained(None)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-4), split, whole)


@pytest.mark.medium
def test_an_nnx_model_trains_with_statistics_and_dropout(standard_promotion):
    class Model(nnx.Module):
        def __init__(self, rngs):
            self.norm = nnx.BatchNorm(3, momentum=0.5, rngs=rngs)
            self.dropout = nnx.Dropout(0.5, rngs=rngs)
            self.out = nnx.Linear(3, 1, rngs=rngs)

        def __call__(self, x):
            return self.out(self.dropout(self.norm(x)))

    graph, params, state = nnx.split(Model(nnx.Rngs(0)), nnx.Param, ...)

    def loss(variables, x, key):
        model = nnx.merge(graph, variables["params"], variables["state"])
        value = jnp.mean((model(x) - 1) ** 2)
        return value, {"state": nnx.state(model, nnx.Not(nnx.Param)), "drawn": model.dropout(x)[0]}

    algorithm = jd.gossip(optax.sgd(0.1), jd.topology.ring(W))
    trainer = jd.execute(algorithm, loss, workers=W, mutable="state", metrics="workers")
    held = trainer.init({"params": params, "state": state})
    drawn = []
    for rows in ROWS:
        held, metrics = trainer.step(held, np.broadcast_to(rows[:1], rows.shape))
        drawn.append(metrics["workers"]["drawn"] == 0)
    # Workers and steps with the same data drop different numbers.
    assert len({tuple(mask) for step in np.array(drawn) for mask in step}) > 4
    model = nnx.merge(graph, *(trainer.readout(held)[name] for name in ("params", "state")))
    mean = np.zeros(3)
    for rows in ROWS:
        mean = 0.5 * mean + 0.5 * rows[0].mean(0)
    np.testing.assert_allclose(model.norm.mean[...], mean, rtol=1e-5, atol=1e-6)


@pytest.mark.medium
def test_a_state_is_resized_with_its_subtrees():
    def trainer(workers):
        algorithm = jd.gossip(optax.sgd(0.1), jd.topology.ring(workers))
        return jd.execute(algorithm, loss, workers=workers, mutable="stats", frozen="shift")

    four, three = trainer(4), trainer(3)
    state, _ = four.step(four.init(start()), ROWS[0])
    before = jax.device_get(four.readout(state))
    after = three.readout(jd.resize(state, four, three).state)
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-6), after, before)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (
            {"mutable": "stat"},
            r"mutable='stat': the parameters have no such key; expected one of",
        ),
        ({"frozen": ["x/y"]}, "frozen='x/y': the parameters have no such key"),
        ({"frozen": ["mean"]}, r"to match at any depth write '\*\*/mean'"),
        ({"mutable": "stats", "frozen": ["stats"]}, "'stats' is mutable and frozen"),
        ({"mutable": ["stats", "x", "b", "shift"]}, "nothing is left to train"),
        ({"mutable": 3}, "mutable=3: expected paths, globs"),
        ({"average_mutable": "yes"}, "average_mutable='yes': expected True or False"),
    ],
)
def test_names_that_do_not_fit_are_rejected(options, message):
    with pytest.raises(jd.Refused, match=message):
        jd.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=W, **options).init(start())


def test_a_loss_that_returns_other_arrays_is_rejected():
    def wrong(params, rows, key):
        return loss(params, rows, key)[0], {"stats": {"mean": jnp.zeros(2)}}

    algorithm = jd.all_reduce(optax.sgd(0.1))
    trainer = jd.execute(algorithm, wrong, workers=W, mutable="stats", frozen="shift")
    with pytest.raises(
        jd.Refused, match=r"wrong updates 'stats/mean' to float32\[2\]: expected float32\[3\]"
    ):
        trainer.step(trainer.init(start()), ROWS[0])


@pytest.mark.parametrize(
    "optimizer",
    [
        lambda tree: optax.adamw(0.1, mask=tree),
        lambda tree: optax.partition({True: optax.sgd(0.1), False: optax.sgd(0.2)}, tree),
    ],
)
def test_an_optimizer_takes_a_tree_of_all_or_of_the_trained_parameters(
    optimizer, standard_promotion
):
    every = jax.tree.map(lambda x: x.ndim > 0, start())
    options = {"workers": W, "mutable": "stats", "frozen": "shift"}
    for tree in every, {name: every[name] for name in ("x", "b")}:
        jd.execute(jd.all_reduce(optimizer(tree)), loss, **options).abstract_state(start())


@pytest.mark.medium
def test_statistics_of_a_frozen_layer_stay_although_the_model_updates_them():
    model = linen.Sequential([linen.BatchNorm(False), linen.Dense(2), linen.BatchNorm(False)])

    def loss(variables, x, key):
        y, updates = model.apply(variables, x, mutable=["batch_stats"])
        return jnp.mean((y - 1) ** 2), updates

    before = model.init(jax.random.key(0), ROWS[0, 0])
    frozen, other = before["batch_stats"]
    named = {"mutable": ["batch_stats"], "frozen": [f"batch_stats/{frozen}"]}
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=W, **named)
    state, _ = trainer.step(trainer.init(before), ROWS[0])
    after = trainer.readout(state)["batch_stats"]
    assert (after[frozen]["mean"] == before["batch_stats"][frozen]["mean"]).all()
    assert (after[other]["var"] != before["batch_stats"][other]["var"]).all()


def test_a_model_is_split_once_for_the_bytes_of_many_steps():
    algorithm = jd.local_sgd(optax.sgd(0.1), period=2)
    trainer = jd.execute(algorithm, lambda params, batch, key: (params.sum(), {}), workers=2)
    with mock.patch.object(
        partitioned_algorithm, "split", wraps=partitioned_algorithm.split
    ) as spy:
        sent = sent_bytes(trainer, np.zeros(3, np.float32))
        assert sent(range(4)) == [0, 12, 0, 12]
    assert spy.call_count == 1
