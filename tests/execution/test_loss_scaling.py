"""With float16, gradients equal those of float32, and a step that overflows leaves no trace."""

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from support.call_forms import in_every_form, in_every_form_with_workers
from trajectories import batch, mesh_of, problem

import jaxdist as jd
from jaxdist.execution import loss_scaling
from jaxdist.execution.loss.mixed_precision import keep_targets

MOMENTUM = optax.sgd(0.5, momentum=0.5)
DILOCO = jd.diloco(MOMENTUM, optax.sgd(0.5), period=2)
# Each worker's gradient in each step. Times the scale, 64 is beyond float16, and the others are exact.
GRADIENTS = np.random.default_rng(0).integers(1, 9, (6, 4)).astype(np.float32) / 8
GRADIENTS[1, 2] = GRADIENTS[4, 0] = 64


def linear_loss(w, x):
    return (w * x).astype(jnp.float32).mean()


def make_trainer(form, algorithm, loss=linear_loss, *, workers=4, dtype=jnp.float16, **options):
    return form.execute(algorithm, loss, workers=workers, compute_dtype=dtype, **options)


def train(trainer, gradients=GRADIENTS, start=0.0):
    return trainer.steps(trainer.init(start), np.repeat(gradients[..., None], 2, -1))


@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("name", ["all_reduce", "diloco"])
@in_every_form_with_workers
def test_tiny_gradients_train_as_in_float32(form, name, accumulate):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(6, 2, 8, 3)).astype(np.float32)
    sgd = optax.sgd(1e7)
    algorithm = jd.all_reduce(sgd) if name == "all_reduce" else jd.diloco(sgd, MOMENTUM, period=2)

    def fit(dtype):
        def loss(w, x):
            return 1e-8 * (((x @ w).astype(jnp.float32) - 1) ** 2).mean()

        trainer = make_trainer(
            form, algorithm, loss, workers=2, dtype=dtype, accumulate=accumulate, mesh=mesh_of(1)
        )
        return trainer.readout(trainer.steps(trainer.init(jnp.zeros(3)), x)[0])

    expected = fit(None)
    assert np.abs(expected).max() > 0.05
    np.testing.assert_allclose(fit(jnp.float16), expected, atol=3e-4)
    assert not fit(jd.MixedPrecision(jnp.float16, loss_scale=None)).any()


@pytest.mark.parametrize(("devices", "accumulate"), [(4, 1), (2, 2)])
@pytest.mark.parametrize("make", [jd.all_reduce, jd.sharded_all_reduce])
@in_every_form_with_workers
def test_workers_that_share_a_model_skip_together(form, make, devices, accumulate):
    trainer = make_trainer(
        form,
        make(MOMENTUM),
        mesh=mesh_of(devices),
        accumulate=accumulate,
        finite=True,
        clock=jd.clock.constant(4),
    )
    state, metrics = train(trainer)

    w = trace = 0.0
    for gradients in GRADIENTS[[0, 2, 3, 5]].astype(np.float64):
        trace = 0.5 * trace + gradients.mean()
        w -= 0.5 * trace
    assert trainer.readout(state).item() == w
    assert np.log2(metrics["loss_scale"]).tolist() == [15, 15, 14, 14, 14, 13]
    assert metrics["overflows"].tolist() == [0, 1, 1, 1, 2, 2]
    assert metrics["simulated_seconds"].tolist() == [1, 2, 3, 4, 5, 6]
    assert metrics["finite"].all()


@pytest.mark.parametrize("devices", [4, 1])
@in_every_form_with_workers
def test_a_worker_of_diloco_skips_alone_and_takes_part_in_the_outer_step(form, devices):
    trainer = make_trainer(form, DILOCO, mesh=mesh_of(devices), metrics="workers")
    state, metrics = train(trainer)

    z, x, trace = 0.0, np.zeros(4), np.zeros(4)
    for step, gradients in enumerate(GRADIENTS, start=1):
        trace = np.where(gradients < 64, 0.5 * trace + gradients, trace)
        x = np.where(gradients < 64, x - 0.5 * trace, x)
        if step % 2 == 0:
            z -= 0.5 * (z - x.mean())
            x = np.full(4, z)
    assert trainer.readout(state).item() == z
    assert state.local.params.tolist() == [z] * 4
    assert np.log2(metrics["workers"]["loss_scale"][-1]).tolist() == [14, 15, 14, 15]


@in_every_form_with_workers
def test_the_local_state_is_read_as_without_a_scale(form):
    local = make_trainer(form, DILOCO).abstract_state(0.0).local
    params, *others = local
    assert params is local[0] is local.params is local._asdict()["params"]
    assert len(local) == len(local._fields) == 1 + len(others)


@in_every_form_with_workers
def test_the_clock_of_a_server_runs_during_a_skipped_step(form):
    _, metrics = train(make_trainer(form, jd.downpour(MOMENTUM, clock=jd.clock.constant(4))))
    assert metrics["simulated_seconds"].tolist() == [1, 2, 3, 4, 5, 6]
    assert metrics["server_version"].tolist() == [4, 4, 8, 12, 12, 16]


@in_every_form
def test_a_skipped_step_does_not_take_a_delayed_model_back(form):
    trainer = make_trainer(form, jd.delayed(optax.sgd(1.0), delay=2))
    assert trainer.readout(train(trainer)[0]) == -GRADIENTS[[0, 2, 3, 5]].mean(1).sum()


@pytest.mark.parametrize("algorithm", [jd.all_reduce(MOMENTUM), DILOCO], ids=["shared", "local"])
@in_every_form_with_workers
def test_an_occasional_nan_batch_is_skipped_and_leaves_the_scale(form, algorithm):
    trainer = make_trainer(form, algorithm)
    state, metrics = train(trainer, np.where(GRADIENTS == 64, np.nan, GRADIENTS))
    assert np.isfinite(trainer.readout(state))
    assert metrics["loss_scale"].tolist() == [2**15] * 6


@in_every_form_with_workers
def test_kept_entries_add_to_the_targets_of_a_task(form):
    @keep_targets("y")
    def loss(w, batch):
        assert [x.dtype for x in batch.values()] == [jnp.float32, jnp.float32, jnp.bfloat16]
        return w

    trainer = make_trainer(
        form, DILOCO, loss, dtype=jd.MixedPrecision(jnp.bfloat16, keep_batch="x")
    )
    trainer.check(trainer.abstract_state(0.0), dict.fromkeys("xyz", GRADIENTS.T))


@in_every_form_with_workers
def test_local_steps_send_nothing_for_the_scale(form):
    def count_reductions(dtype):
        trainer = make_trainer(form, DILOCO, dtype=dtype, metrics="workers")
        return (
            trainer.lower(jnp.zeros(()), np.zeros((4, 2), np.float32)).as_text().count("all_reduce")
        )

    assert count_reductions(jnp.float16) == count_reductions(None) > 0


@in_every_form_with_workers
def test_the_scale_grows_up_to_its_limit(form, monkeypatch):
    monkeypatch.setattr(loss_scaling, "GROWTH_STEPS", 2)
    trainer = make_trainer(
        form,
        DILOCO,
        lambda w, x: 1e-6 * linear_loss(w, x),
        dtype=jd.MixedPrecision(jnp.float16, loss_scale=2**22),
    )
    _, metrics = train(trainer, np.ones((7, 4), np.float32))
    assert np.log2(metrics["loss_scale"]).tolist() == [22, 22, 23, 23, 24, 24, 24]


@pytest.mark.parametrize("algorithm", [jd.all_reduce(MOMENTUM), DILOCO], ids=["shared", "local"])
@in_every_form_with_workers
def test_many_bad_batches_are_reported_as_a_divergence_and_harm_no_weight(form, algorithm):
    trainer = make_trainer(form, algorithm, finite=True)
    waits = loss_scaling.MOST_BAD_BATCHES
    state, metrics = train(trainer, np.full((2 * waits, 4), np.nan, np.float32), start=0.5)
    assert metrics["finite"].all((1, 2)).tolist() == [True] * waits + [False] * waits
    assert (metrics["loss_scale"] == 2**15).all()
    assert trainer.readout(state) == 0.5


@pytest.mark.parametrize("algorithm", [jd.all_reduce(MOMENTUM), DILOCO], ids=["shared", "local"])
@in_every_form_with_workers
def test_bad_batches_in_a_row_neither_shrink_the_scale_nor_delay_its_growth(
    form, algorithm, monkeypatch
):
    monkeypatch.setattr(loss_scaling, "GROWTH_STEPS", 3)
    trainer = make_trainer(form, algorithm, dtype=jd.MixedPrecision(jnp.float16, loss_scale=1))
    gradients = np.array(
        [np.nan, np.nan, 1, np.nan, np.nan, 1, np.nan, 1, np.nan, np.nan], np.float32
    )
    state, metrics = train(trainer, np.tile(gradients[:, None], 4))
    assert metrics["loss_scale"].tolist() == [1] * 8 + [2] * 2
    assert metrics["overflows"][-1] == 7
    assert np.isfinite(trainer.readout(state))


@pytest.mark.parametrize(
    ("algorithm", "steps"),
    [
        (jd.all_reduce(optax.sgd(1.0)), [4] * 4),
        (jd.local_sgd(optax.sgd(1.0), period=2), [5, 6, 5, 6]),
    ],
    ids=["shared", "local"],
)
@in_every_form_with_workers
def test_mutable_and_personal_arrays_skip_with_the_model(form, algorithm, steps):
    def loss(model, x):
        return linear_loss(model["w"], x) - model["head"].astype(jnp.float32), {
            "seen": model["seen"] + 1
        }

    trainer = make_trainer(form, algorithm, loss, mutable="seen", personal="head")
    state, _ = train(trainer, start={name: jnp.zeros(()) for name in ("w", "head", "seen")})
    models = trainer.evaluated_at(state)
    assert models["head"].tolist() == models["seen"].tolist() == steps


@cases.by_default(cases.FIRST_OF_FAMILIES[2:4], cases.FIRST)
@in_every_form_with_workers
def test_every_algorithm_trains_on_after_an_overflow(form, name, label, standard_promotion):
    case, data = cases.case(name, label), problem(8)
    precision = jd.MixedPrecision(jnp.float16, loss_scale=16)
    trainer = make_trainer(
        form, case.make(8), cases.loss, workers=8, dtype=precision, mesh=mesh_of(2)
    )
    state = trainer.init(cases.start(5, np.float32, parts=case.parts))
    readouts = []
    for step in range(16):
        examples = batch(data, step, np.float32)
        if step in (2, 3):
            examples["b"][::2] = 6e4
        state, _ = trainer.step(state, examples)
        readouts.append(cases.flat(trainer.readout(state)))
    assert state.local.loss_scale.overflows.any()
    assert np.abs(readouts).max() < 10
    assert (readouts[-1] != readouts[4]).any()


@pytest.mark.medium
@in_every_form_with_workers
def test_a_checkpoint_has_the_scale_and_serves_other_dtypes(form, tmp_path):
    half, full = make_trainer(form, DILOCO), make_trainer(form, DILOCO, dtype=None)
    state, _ = train(half)
    jd.checkpoint.save(tmp_path, 6, state)
    restored = jd.checkpoint.restore(tmp_path, half.abstract_state(0.0)).state
    assert restored.local.loss_scale.exponent.tolist() == [-1, 0, -1, 0]

    restored = jd.checkpoint.restore(tmp_path, full.abstract_state(0.0)).state
    assert full.readout(restored) == half.readout(state)
    jd.checkpoint.save(tmp_path, 7, full.step(restored, np.ones((4, 2), np.float32))[0])
    restored = jd.checkpoint.restore(tmp_path, half.abstract_state(0.0)).state
    assert not restored.local.loss_scale.exponent.any()


@in_every_form_with_workers
def test_new_workers_begin_with_the_lowest_scale(form):
    four, two = make_trainer(form, DILOCO), make_trainer(form, DILOCO, workers=2)
    state, _ = jd.resize(train(four)[0], four, two)
    _, metrics = two.step(state, np.ones((2, 2), np.float32))
    assert metrics["loss_scale"] == 2**14


@pytest.mark.parametrize("keep_batch", [1, "1/year", ["1"]])
@in_every_form_with_workers
def test_kept_entries_of_a_batch_are_exact(form, keep_batch, standard_promotion):
    def loss(w, batch):
        x, targets = batch
        assert (x.dtype, targets["year"].dtype) == (jnp.bfloat16, jnp.float32)
        return (w * x).mean(), {"year": (w + targets["year"]).mean()}

    precision = jd.MixedPrecision(jnp.bfloat16, keep_batch=keep_batch)
    trainer = make_trainer(form, DILOCO, loss, dtype=precision, accumulate=2)
    years = np.full((4, 2), 2019, np.float32)
    _, metrics = trainer.step(trainer.init(0.0), (years, {"year": years}))
    assert metrics["year"].item() == 2019


@pytest.mark.parametrize(
    "options", [{"keep_batch": "year"}, {"loss_scale": 0}, {"loss_scale": True}]
)
@in_every_form_with_workers
def test_an_invalid_option_is_named(form, options):
    with pytest.raises(jd.Refused, match=f"{next(iter(options))}="):
        train(make_trainer(form, DILOCO, dtype=jd.MixedPrecision(jnp.float16, **options)))


@pytest.mark.parametrize("dtype", [np.float32, bool])
@in_every_form
def test_the_count_of_a_mask_does_not_overflow(form, dtype, standard_promotion):
    def fit(reduce):
        def loss(w, mask):
            return reduce(w * mask) / jnp.maximum(reduce(mask), 1)

        trainer = make_trainer(form, jd.all_reduce(MOMENTUM), loss, workers=1)
        state, _ = trainer.step(trainer.init(0.0), np.ones((1, 64, 1024), dtype))
        return trainer.readout(state)

    assert fit(jnp.sum) == fit(jnp.mean) == -0.5


@in_every_form_with_workers
def test_an_error_from_float32_noise_names_the_compute_dtype(form):
    def loss(w, x, key):
        return jax.lax.mul(w, jax.random.normal(key))

    with pytest.raises(TypeError, match="compute_dtype casts the weights"):
        train(make_trainer(form, DILOCO, loss))
