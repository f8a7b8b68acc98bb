"""Steps with a spike of the loss or the gradient are skipped, by all workers that share an optimizer."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd

WORKERS, STEPS, WINDOW = 4, 24, 8


def loss(params, batch, key):
    """Each worker's gradient and loss are data."""
    linear = jnp.vdot(params["a"], batch["slope"][:8]) + jnp.vdot(params["b"], batch["slope"][8:])
    return linear - jax.lax.stop_gradient(linear) + batch["loss"], {}


def batches():
    """Worker 1 has a spike of its loss at step 7, and worker 2 of one number of its gradient at step 20."""
    draw = np.random.default_rng(0)
    slopes, losses = draw.uniform(1, 2, (STEPS, WORKERS, 11)), draw.uniform(3, 4, (STEPS, WORKERS))
    losses[7, 1], slopes[20, 2, 0], losses[2, 0] = 500, 300, 9  # the last is too early to be judged
    return {"slope": np.float32(slopes), "loss": np.float32(losses)}


def in_numpy(slopes, losses):
    """The parameters after SGD with momentum, and the number of skipped steps after each step."""
    x, momentum, history, skipped = 0, 0, [], []
    for slope, value in zip(np.float64(slopes), np.float64(losses), strict=True):
        now, past = np.array([value, np.linalg.norm(slope)]), np.array(history[-WINDOW:])
        skipped.append(len(past) >= WINDOW // 2 and (now > past.mean(0) + 6 * past.std(0)).any())
        history.append(now)
        if not skipped[-1]:
            momentum = 0.5 * momentum + slope
            x = x - 0.1 * momentum
    return x, np.cumsum(skipped)


ALGORITHMS = {
    "zero": jd.sharded_all_reduce,
    "all_reduce": jd.all_reduce,
    "zero by leaves": lambda inner: jd.sharded_all_reduce(inner, unit="leaf"),
    "local": lambda inner: jd.local_sgd(inner, period=STEPS),
}


@pytest.mark.medium
@pytest.mark.parametrize("name", ALGORITHMS)
def test_spikes_are_skipped_as_in_numpy_and_counted(name):
    given, inner = batches(), jd.skip_spikes(optax.sgd(0.1, momentum=0.5), window=WINDOW)
    trainer = jd.execute(ALGORITHMS[name](inner), loss, workers=WORKERS)
    state, metrics = trainer.steps(
        trainer.init({"a": np.zeros(8, "f"), "b": np.zeros(3, "f")}), given
    )
    if name == "local":
        each = [in_numpy(given["slope"][:, w], given["loss"][:, w]) for w in range(WORKERS)]
        x, skipped = (np.mean(part, 0) for part in zip(*each, strict=True))
    else:
        x, skipped = in_numpy(given["slope"].mean(1), given["loss"].mean(1))
    assert np.flatnonzero(np.diff(skipped, prepend=0)).tolist() == [7, 20]
    np.testing.assert_allclose(metrics["skipped_steps"], skipped)
    np.testing.assert_allclose(
        np.concatenate(jax.tree.leaves(trainer.readout(state))), x, rtol=1e-5
    )


@pytest.mark.medium
def test_a_lasting_change_is_accepted_and_nan_does_not_blind_the_window():
    optimizer = jd.skip_spikes(optax.sgd(1.0))

    def step(state, gradient):
        _, state = optimizer.update(gradient, state)
        return state, state.skipped

    gradients = np.float32([1, 2] * 64 + [np.nan] + [100] * 30)
    _, skipped = jax.lax.scan(step, optimizer.init(jnp.zeros(())), gradients)
    assert np.asarray(skipped)[[128, 129, -1]].tolist() == [0, 1, 4]


@pytest.mark.parametrize(
    "options", [{"window": 1}, {"deviations": 0}, {"deviations": float("nan")}]
)
def test_bad_settings_are_rejected(options):
    with pytest.raises(jd.Refused, match=f"{next(iter(options))}=.* of skip_spikes: expected"):
        jd.skip_spikes(optax.sgd(0.1), **options)
