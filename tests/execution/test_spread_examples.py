"""With `spread_examples`, the devices that the workers leave idle share the examples of each worker."""

import re
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.audit import hlo, traffic
from jaxdist.execution import execute as execute_module
from jaxdist.execution.idle_devices import describe_idle_devices

pytestmark = [
    pytest.mark.usefixtures("standard_promotion"),
    # The references take the masked mean of each microbatch, of which jaxdist warns.
]

WIDTH = 64
START = np.random.default_rng(1).normal(0, 0.1, (WIDTH, WIDTH)).astype(np.float32)


def make_batch(workers, examples):
    generator = np.random.default_rng(0)
    x = generator.normal(size=(workers, examples, WIDTH)).astype(np.float32)
    # The devices have different numbers of examples that count.
    mask = generator.random((workers, examples)) < np.linspace(0.3, 1, examples)
    return {"x": x, "mask": mask.astype(np.float32)}


def masked_loss(w, batch, key):
    centered = batch["x"] - batch["x"].mean(0, keepdims=True)
    errors = jnp.sum((centered @ w - batch["x"]) ** 2, axis=1)
    return jnp.sum(batch["mask"] * errors) / batch["mask"].sum(), {}


def masked_gradient(w, x, mask):
    centered = x - x.mean(0)
    return 2 * centered.T @ (mask[:, None] * (centered @ w - x)) / mask.sum()


def contrastive_loss(w, batch, key):
    hidden = batch["x"] @ w
    hidden = (hidden - hidden.mean(0, keepdims=True)) / hidden.std(0, keepdims=True)
    hidden = hidden * jax.random.bernoulli(key, 0.9, hidden.shape)
    logits = hidden @ batch["x"].T / 8
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, jnp.arange(len(hidden)))
    return jnp.sum(batch["mask"] * losses) / batch["mask"].sum(), {}


def train(trainer, batch, steps=4):
    state = trainer.init(START)
    for _ in range(steps):
        state, _ = trainer.step(state, batch)
    return np.asarray(trainer.readout(state))


@pytest.mark.medium
@pytest.mark.parametrize(
    ("workers", "examples", "accumulate"),
    [(1, 32, 1), (2, 6, 1), pytest.param(3, 32, 2, marks=pytest.mark.slow)],
)
def test_a_masked_mean_with_batch_statistics_equals_numpy(workers, examples, accumulate):
    batch = make_batch(workers, examples)
    algorithm = jd.all_reduce(optax.sgd(0.05))
    trainer = jd.execute(
        algorithm, masked_loss, workers=workers, accumulate=accumulate, spread_examples=True
    )
    assert trainer.mesh.size == 8

    expected = START.astype(np.float64)
    x = batch["x"].astype(np.float64).reshape(-1, WIDTH)
    for _ in range(4):
        expected = expected - 0.05 * masked_gradient(expected, x, batch["mask"].ravel())
    np.testing.assert_allclose(train(trainer, batch), expected, atol=2e-6)


@pytest.mark.medium
def test_one_worker_trains_the_model_of_one_device_with_a_contrastive_loss_and_dropout():
    batch = make_batch(1, 32)
    algorithm = jd.all_reduce(optax.sgd(0.1))
    alone = train(jd.execute(algorithm, contrastive_loss, workers=1), batch)
    spread = train(jd.execute(algorithm, contrastive_loss, workers=1, spread_examples=True), batch)
    assert np.abs(alone - START).max() > 0.01
    np.testing.assert_allclose(spread, alone, atol=1e-6)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("examples", "accumulate", "share"), [(256, 1, 1 / 4), (256, 2, 1 / 4), (255, 1, 64 / 255)]
)
def test_a_device_computes_only_its_share(examples, accumulate, share):
    def count_flops(**options):
        algorithm = jd.all_reduce(optax.sgd(0.1))
        trainer = jd.execute(algorithm, masked_loss, workers=2, accumulate=accumulate, **options)
        return trainer.lower(START, make_batch(2, examples)).compile().cost_analysis()["flops"]

    # Every device also takes the step of the optimizer.
    assert count_flops(spread_examples=True) / count_flops() < 1.1 * share


@pytest.mark.medium
@pytest.mark.parametrize(
    ("axis", "spec", "workers"),
    [("fsdp", jax.P("fsdp"), 1), ("fsdp", jax.P("fsdp"), 3), ("model", jax.P(None, "model"), 1)],
)
def test_a_constraint_of_the_model_leaves_the_examples_spread(axis, spec, workers):
    def loss_fn(w, batch, key):
        hidden = jax.lax.with_sharding_constraint(jnp.tanh(batch["x"] @ w), spec)
        return jnp.mean(jax.lax.with_sharding_constraint(hidden @ w, spec) ** 2), {}

    flops = []
    for columns in (1, 4):
        mesh = jd.make_mesh((1, columns, 2), ("worker", "examples", axis))
        trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss_fn, workers=workers, mesh=mesh)
        compiled = trainer.lower(START, make_batch(workers, 512)).compile()
        flops.append(compiled.cost_analysis()["flops"])
    assert flops[1] / flops[0] < 1.1 / 4


@pytest.mark.medium
@pytest.mark.parametrize(
    "algorithm",
    [jd.local_sgd(optax.sgd(0.1), period=2), jd.gossip(optax.sgd(0.1), jd.topology.ring(2))],
    ids=["sum", "permute"],
)
def test_a_device_sends_only_its_share_to_other_workers(algorithm):
    batch = make_batch(2, 8)
    trainer = jd.execute(algorithm, masked_loss, workers=2, metrics="workers", spread_examples=True)
    program = hlo.parse(trainer.lower(START, batch).compile().as_text())
    names = ("psum", "ppermute")
    between_workers = [x for x in traffic.transfers(program) if x.name.endswith(names)]
    assert sum(x.bytes for x in between_workers) == START.nbytes // 4

    alone = jd.execute(algorithm, masked_loss, workers=2)
    state = trainer.init(START)._replace(step=jnp.int32(4))
    assert trainer.bytes_sent(state) == alone.bytes_sent(
        alone.init(START)._replace(step=state.step)
    )


@pytest.mark.medium
def test_a_step_without_an_exchange_gathers_nothing():
    algorithm = jd.diloco(optax.sgd(0.1, momentum=0.9), optax.sgd(0.7, momentum=0.9), period=4)
    trainer = jd.execute(algorithm, masked_loss, workers=2, metrics="workers", spread_examples=True)
    transfers = jd.audit.inspect(trainer.lower(START, make_batch(2, 8))).transfers
    assert {x.kind for x in transfers if not x.branch} == {"all_reduce"}


@pytest.mark.parametrize(
    ("workers", "options", "batch_size", "expected"),
    [
        (2, {}, None, {"worker": 2, "examples": 4}),
        (8, {}, 4, {"worker": 8}),
        (12, {}, 4, {"worker": 4, "examples": 2}),
        (7, {}, 4, {"worker": 7}),
        (2, {}, 1, {"worker": 2}),
        (2, {"accumulate": 2}, 4, {"worker": 2, "examples": 2}),
        (1, {"model_axes": (("fsdp", 2),)}, 8, {"worker": 1, "examples": 4, "fsdp": 2}),
        (2, {"model_axes": (("examples", 2),)}, 8, {"worker": 2, "examples": 2}),
        (2, {"model_axes": (("examples", 1),)}, 8, {"worker": 2, "examples": 4}),
        (2, {"spread_examples": "auto"}, 8, {"worker": 2}),
    ],
)
def test_the_mesh_takes_the_devices_that_shorten_a_step(workers, options, batch_size, expected):
    execution = jd.Execution(**{"spread_examples": True} | options)
    assert dict(execution.make_mesh(workers, batch_size=batch_size).shape) == expected


class Chip(SimpleNamespace):
    __hash__ = object.__hash__
    __eq__ = object.__eq__


@pytest.mark.parametrize("platform", ["gpu", "cpu"])
@pytest.mark.parametrize("workers", [1, 2, 3, 4, 6])
@pytest.mark.parametrize("batch_size", [1, 4, 32])
def test_every_one_of_four_hosts_takes_part(platform, workers, batch_size):
    chips = [Chip(id=i, process_index=i // 4, platform=platform) for i in range(16)]
    execution = jd.Execution(spread_examples="auto")
    mesh = execution.make_mesh(workers, batch_size=batch_size, devices=chips)
    assert {chip.process_index for chip in mesh.devices.flat} == {0, 1, 2, 3}


def test_a_worker_with_model_axes_spreads_its_examples_over_all_hosts():
    chips = [Chip(id=i, process_index=i // 4, platform="gpu") for i in range(16)]
    execution = jd.Execution(spread_examples="auto", model_axes=(("model", 2),))
    mesh = execution.make_mesh(1, batch_size=32, devices=chips)
    assert dict(mesh.shape) == {"worker": 1, "examples": 8, "model": 2}


def test_a_worker_stays_in_the_process_that_has_its_data():
    chips = [Chip(id=i, process_index=i // 4, platform="gpu") for i in range(8)]
    execution = jd.Execution(spread_examples="auto")
    mesh = execution.make_mesh(6, batch_size=32, devices=chips, by_process=True)
    assert [{chip.process_index for chip in row} for row in mesh.devices] == [{0}, {1}]
    mesh = execution._replace(reproducible=True).make_mesh(2, devices=chips)
    assert dict(mesh.shape) == {"worker": 2}


@pytest.mark.parametrize(
    ("workers", "options", "batch_size", "advice"),
    [
        (2, {}, 4, {"spread_examples": True}),
        (2, {}, 1, {"spread_examples": True, "batch_size": 4}),
        (2, {"spread_examples": True}, 2, {"batch_size": 4}),
        (2, {"spread_examples": True, "accumulate": 2}, 4, {"batch_size": 8}),
        (3, {"spread_examples": True}, 4, {"batch_size": 8}),
        (1, {"model_axes": (("fsdp", 2),)}, 2, {"spread_examples": True, "batch_size": 8}),
        (2, {"reproducible": True}, 4, {}),
    ],
)
def test_the_advice_on_idle_devices_puts_all_to_work(workers, options, batch_size, advice):
    def describe(workers, batch_size, **options):
        execution = jd.Execution(**options)
        mesh = execution.make_mesh(workers, batch_size=batch_size)
        return describe_idle_devices(mesh, workers, execution, batch_size=batch_size)

    line = describe(workers, batch_size, **options)
    assert " with ".join(f"{name}={value}" for name, value in advice.items()) in line
    if advice:
        assert describe(workers, **{"batch_size": batch_size} | options | advice) == ""
    assert describe(int(line.rpartition("workers=")[2].split()[0]), batch_size, **options) == ""


def test_idle_accelerators_get_a_warning(monkeypatch):
    chips = [Chip(id=i, process_index=0, platform="gpu") for i in range(8)]
    monkeypatch.setattr(jax, "device_count", lambda platform: 8)
    mesh = jd.Execution().make_mesh(1, devices=chips)
    with pytest.warns(UserWarning, match="7 of 8 devices are idle.* spread_examples=True"):
        execute_module._warn_of_idle_accelerators(mesh, 1, jd.Execution())


def test_options_that_rule_out_spreading_are_named():
    algorithm = jd.all_reduce(optax.sgd(0.1))
    with pytest.raises(jd.Refused, match="reproducible=True"):
        jd.execute(algorithm, masked_loss, workers=1, spread_examples=True, reproducible=True)
    with pytest.raises(jd.Refused, match="expected True, False"):
        jd.execute(algorithm, masked_loss, workers=1, spread_examples=4)
    mesh = jd.make_mesh((1,), ("worker",))
    with pytest.warns(UserWarning, match="does not change the mesh"):
        jd.execute(algorithm, masked_loss, workers=1, spread_examples=True, mesh=mesh)


@pytest.mark.parametrize(
    ("workers", "options", "batch_size", "advice"),
    [
        (2, {"model_axes": [("model", 3)]}, 4, "2 of 8 devices .* model axes whose sizes divide 8"),
        (
            3,
            {"reproducible": True},
            8,
            "5 of 8 devices .* write workers=8 for a larger global batch",
        ),
        (2, {}, 3, "6 of 8 .* write spread_examples=True with batch_size=4, or workers=8 for .*"),
        (2, {"spread_examples": True}, 2, "4 of 8 .* write batch_size=4, or workers=8 for .*"),
    ],
)
def test_the_advice_for_idle_devices_fits_the_options(workers, options, batch_size, advice):
    execution = jd.Execution(**options)
    mesh = execution.make_mesh(workers)
    assert re.fullmatch(
        advice, describe_idle_devices(mesh, workers, execution, batch_size=batch_size)
    )
