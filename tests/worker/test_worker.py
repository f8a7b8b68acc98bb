"""The primitives of the worker axis: with lanes they do what they do without."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample

import jaxdist as jd
from jaxdist import worker
from jaxdist.worker import lane_permutes

W = 24
LAYOUTS = pytest.mark.parametrize("devices", sample([1, 2, 3, 4, 6, 8], [1, 4]))


def run(function, devices, *, workers=W, **options):
    """What every worker gets from `function(index)`, leaves [workers, ...]."""
    algorithm = jd.Algorithm(
        name="of a test",
        init=lambda params: jd.State(jnp.int32(0), (), function(worker.index())),
        gradient_at=lambda state: state.local,
        update=lambda grads, state, **_: state,
        readout=lambda state: jnp.zeros(()),
    )
    mesh = jax.sharding.Mesh(np.array(jax.devices()[:devices]), ("worker",))
    trainer = jd.execute(algorithm, lambda *_: None, workers=workers, mesh=mesh, **options)
    return jax.tree.map(np.asarray, trainer.init(jnp.zeros(())).local)


def table(*shape, dtype=np.float32):
    return np.random.default_rng(0).normal(size=(W, *shape)).astype(dtype)


@pytest.mark.medium
@LAYOUTS
def test_shift_moves_everything_up(devices):
    values = table(5)
    hops = [*range(-3, 27), 100]
    got = run(lambda i: [worker.shift(jnp.asarray(values)[i], k) for k in hops], devices)
    for k, out in zip(hops, got, strict=True):
        np.testing.assert_array_equal(out, np.roll(values, k, axis=0))


@pytest.mark.medium
@LAYOUTS
def test_permute_takes_from_its_source(devices):
    values = table(2, 3)
    draw = np.random.default_rng(1)
    sources = [draw.permutation(W) for _ in range(6)]
    sources += [np.arange(W), np.arange(W)[::-1], np.arange(W) ^ 1]
    got = run(lambda i: [worker.permute(jnp.asarray(values)[i], s) for s in sources], devices)
    for source, out in zip(sources, got, strict=True):
        np.testing.assert_array_equal(out, values[source])


@LAYOUTS
def test_every_worker_gets_the_same_mean_total_and_stack(devices):
    values = table(5)

    def all_three(i):
        x = jnp.asarray(values)[i]
        return worker.mean(x), worker.sum(x), worker.all_gather(x), worker.sum(i)

    mean, total, stack, number = run(all_three, devices)
    np.testing.assert_allclose(mean, np.tile(values.mean(0), (W, 1)), atol=1e-6)
    np.testing.assert_allclose(total, np.tile(values.sum(0), (W, 1)), atol=1e-5)
    np.testing.assert_array_equal(stack, np.tile(values, (W, 1, 1)))
    assert (number == W * (W - 1) // 2).all()


@LAYOUTS
def test_scatter_leaves_each_its_share_of_the_sum(devices):
    values = table(2 * W, 3)
    got = run(lambda i: worker.reduce_scatter(jnp.asarray(values)[i]), devices)
    np.testing.assert_allclose(got, values.sum(0).reshape(W, 2, 3), atol=1e-5)


@LAYOUTS
@pytest.mark.parametrize("axis", [1, -2])
def test_any_axis_is_scattered_and_gathered_again(devices, axis):
    values = table(3, 2 * W, 2)

    def there_and_back(i):
        part = worker.reduce_scatter(jnp.asarray(values)[i], axis=axis)
        return part, worker.all_gather(part, axis=axis)

    parts, whole = run(there_and_back, devices)
    np.testing.assert_allclose(parts, np.split(values.sum(0), W, 1), atol=1e-5)
    np.testing.assert_array_equal(whole, [np.concatenate(parts, 1)] * W)


@LAYOUTS
def test_an_empty_array_is_scattered_as_any_other(devices):
    got = run(lambda i: worker.reduce_scatter(jnp.zeros((0, 3), jnp.int8)), devices)
    assert (got.shape, got.dtype) == ((W, 0, 3), np.int32)


@LAYOUTS
def test_exchange_transposes_senders_and_receivers(devices):
    values = table(W, 2)
    got = run(lambda i: worker.all_to_all(jnp.asarray(values)[i]), devices)
    np.testing.assert_array_equal(got, values.swapaxes(0, 1))


@LAYOUTS
def test_a_constant_counts_once_per_worker(devices):
    def constants(i):
        ones = jnp.ones(3)
        rest = (
            worker.all_gather(ones),
            worker.all_to_all(jnp.ones((W, 2))),
            worker.reduce_scatter(jnp.ones(W)),
        )
        return worker.sum(ones), worker.mean(ones), worker.shift(ones, 1), *rest

    total, mean, shifted, stack, rows_, share = run(constants, devices)
    assert (total == W).all()
    assert (mean == 1).all()
    assert (shifted == 1).all()
    assert stack.shape == (W, W, 3)
    assert (rows_ == 1).all()
    assert (share == W).all()


@LAYOUTS
def test_low_precision_is_summed_in_float32(devices):
    def sums(i):
        x = jnp.where(i == 0, 256.0, 1.0).astype(jnp.bfloat16)
        return worker.sum(x), worker.mean(x)

    total, mean = run(sums, devices)
    # One by one in bfloat16 the ones would vanish beside 256.
    assert total.dtype == mean.dtype == jnp.bfloat16
    assert (total.astype(float) == 280).all()
    assert (mean.astype(float) == float(jnp.bfloat16(279 / 24))).all()


@LAYOUTS
@pytest.mark.parametrize(
    "dtype", sample([np.int8, np.uint8, np.int32, np.uint32], [np.int8, np.int32])
)
def test_the_mean_of_integers_is_rounded_and_does_not_overflow(devices, dtype):
    values = np.full((W, 2), np.iinfo(dtype).max, dtype)
    values[:, 0] -= np.arange(W, dtype=dtype)  # of which the mean ends in one half
    values[0, 1] -= 13
    mean = run(lambda i: worker.integer_mean(jnp.asarray(values)[i]), devices)
    expected = np.floor(np.float64(values).mean(0) + 0.5)
    assert mean.dtype == dtype
    assert (mean == expected.astype(dtype)).all()


@LAYOUTS
def test_the_sum_of_small_integers_does_not_wrap(devices):
    def sums(i):
        row = jnp.full(W, 100, jnp.int8)
        return worker.sum((row[0], i >= 0)), worker.reduce_scatter(row)

    (total, count), scattered = run(sums, devices)
    np.testing.assert_array_equal(total, np.full(W, 100 * W))
    np.testing.assert_array_equal(count, np.full(W, W))
    np.testing.assert_array_equal(np.ravel(scattered), np.full(W, 100 * W))


@pytest.mark.medium
def test_reproducible_sums_do_not_depend_on_the_layout():
    values = table(1000)
    sums = [
        run(lambda i: worker.sum(jnp.asarray(values)[i]), d, reproducible=True)[0]
        for d in (1, 2, 3, 4, 6, 8)
    ]
    assert all(np.array_equal(s, sums[0]) for s in sums)
    plain = [run(lambda i: worker.sum(jnp.asarray(values)[i]), d)[0] for d in (1, 3, 8)]
    assert not all(np.array_equal(s, plain[0]) for s in plain)  # or the option would be idle


def test_a_permutation_needs_one_row_per_device_and_color():
    draw = np.random.default_rng(2)
    for lanes in (2, 3, 4):
        for _ in range(20):
            plan = lane_permutes.plan(draw.permutation(W), lanes=lanes)
            assert len(plan.senders) <= lanes
            for senders in plan.senders:
                assert sorted(senders) == list(range(W // lanes))


def test_a_shift_with_several_workers_per_device_sends_only_the_rows_that_cross():
    mesh = jax.sharding.Mesh(np.array(jax.devices()[:2]), ("worker",))
    algorithm = jd.gossip(optax.sgd(0.1), jd.topology.one_peer_exponential(8))
    trainer = jd.execute(
        algorithm, lambda x, b, k: (jnp.sum((x - b) ** 2), {}), workers=8, mesh=mesh
    )
    lowered = trainer.compiled.lower(trainer.init(jnp.zeros(5)), np.ones((8, 5), np.float32))
    collectives = jd.audit.collectives(lowered)
    sent = {c.branch: c.shape for c in collectives if c.kind == "collective_permute"}
    # Hops of 1, 2 and 4 among two devices of four lanes: one, two and four rows cross.
    assert sent == {("case 0",): (1, 5), ("case 1",): (2, 5), ("case 2",): (4, 5)}


CALLS = [
    ("mean", {}),
    ("sum", {}),
    ("all_gather", {}),
    ("all_gather", {"axis": 0}),
    ("reduce_scatter", {}),
    ("all_to_all", {}),
    ("shift", {"by": 1}),
    ("permute", {"source": [1, 0]}),
    ("group_mean", {"groups": 1}),
]


@pytest.mark.parametrize(("name", "options"), CALLS, ids=str)
def test_communication_outside_the_axis_is_rejected(name, options):
    with pytest.raises(
        ValueError, match=rf"^jaxdist\.worker\.{name} was called outside a worker axis"
    ):
        getattr(worker, name)(jnp.ones(8), **options)


def test_a_partial_permutation_is_rejected():
    with pytest.raises(ValueError, match=r"not a permutation of 0\.\.7"):
        run(lambda i: worker.permute(i, [0, 0, 2, 3, 4, 5, 6, 7]), 2, workers=8)


def test_a_custom_vmap_around_communication_is_rejected():
    def mapped(i):
        return jax.vmap(worker.mean)(jnp.ones((3, 2)) * i.astype(jnp.float32))

    with pytest.raises(ValueError, match=r"under a jax.vmap of your own"):
        run(mapped, 2, workers=8)


def test_vary_outside_the_axis_is_the_identity():
    assert worker.vary({"a": 1.0}) == {"a": 1.0}


def test_a_mean_in_half_precision_is_divided_in_full_precision():
    got = run(lambda i: worker.mean((i == 0).astype(jnp.float32), jnp.bfloat16), 4)
    np.testing.assert_allclose(got, 1 / W, rtol=1e-6)


@pytest.mark.parametrize("reproducible", [False, True])
def test_a_group_mean_has_only_the_workers_of_the_group(reproducible):
    values = table(2)
    got = run(lambda i: worker.group_mean(jnp.asarray(values)[i], 3), 4, reproducible=reproducible)
    means = values.reshape(3, W // 3, 2).mean(1)
    np.testing.assert_allclose(got, np.repeat(means, W // 3, 0), atol=1e-6)
