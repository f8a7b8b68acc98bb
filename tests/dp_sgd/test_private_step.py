"""The step of DP-SGD against NumPy and Opacus, and an audit with a planted record."""

import itertools
import warnings
from collections import Counter

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from flax import nnx
from private_runs import EXAMPLES, NORM, START, TASK, clipped_sum, experiment, privacy, stream

import jaxdist as jd
from jaxdist.dp_sgd import accounting, sampling
from jaxdist.dp_sgd.libraries import jax_privacy
from jaxdist.run.experiment import trainer_of

pytestmark = [pytest.mark.usefixtures("standard_promotion"), pytest.mark.medium]
SGD = optax.sgd(0.1)
ALGORITHMS = {
    "all_reduce": (jd.all_reduce(SGD), 1, 1.0),
    "sharded_all_reduce": (jd.sharded_all_reduce(SGD), 1, 1.0),
    "local_sgd": (jd.local_sgd(SGD, period=2), 2, 1.0),
    "diloco": (jd.diloco(SGD, optax.sgd(0.7), period=2), 2, 0.7),
    "federated": (jd.federated(SGD, local_steps=2), 2, 1.0),
}
LAYOUTS = {
    "one device": ((1,), 1),
    "accumulated": ((2,), 3),
    "fsdp": ((2, 2), 2),
    "one fsdp group": ((1, 4), 1),
}


def poisson(records, noise=0.0, *, shares_noise=False, secret=b"seed"):
    return sampling.PoissonStream(
        records, secret, noise_multiplier=noise, delta=1e-5, shares_noise=shares_noise
    )


PAIRS = [*itertools.product(ALGORITHMS, LAYOUTS)]
EACH_ONCE = [*zip(ALGORITHMS, itertools.cycle(LAYOUTS))]


@pytest.mark.parametrize(("name", "layout"), sample(PAIRS, EACH_ONCE))
def test_without_noise_the_steps_are_those_of_numpy(name, layout):
    (algorithm, period, outer), (shape, accumulate) = ALGORITHMS[name], LAYOUTS[layout]
    mesh = jd.make_mesh(
        shape, ("worker", "fsdp")[: len(shape)], devices=jax.devices()[: np.prod(shape)]
    )
    trainer = trainer_of(
        experiment(algorithm=algorithm, execution=jd.Execution(accumulate)), mesh=mesh
    )
    state, batches = trainer.init(START), poisson(stream(), shares_noise=period == 1)
    model = {k: START[k].astype(np.float64) for k in "wb"}
    local = [model, model]
    for step in range(4):
        state, _ = trainer.step(state, batch := batches.batch(step))
        for w, expected in enumerate((8, 8) if period == 1 else (32 / 6, 64 / 6)):
            total = clipped_sum(local[w], *(batch.examples[k][w, : batch.size[w]] for k in "xy"))
            local[w] = {k: local[w][k] - 0.1 * total[k] / expected for k in model}
        if (step + 1) % period == 0:
            model = {k: x + outer * ((local[0][k] + local[1][k]) / 2 - x) for k, x in model.items()}
            local = [model, model]
    for k, x in (model | {"scale": 2}).items():
        np.testing.assert_allclose(trainer.readout(state)[k], x, atol=1e-6)


def test_each_record_is_drawn_independently_at_one_rate_and_by_the_secret():
    records = stream((20, 60), examples=np.arange(80))
    batches, drawn = poisson(records), np.zeros((2000, 80))
    every = [batches.batch(step) for step in range(2000)]
    for row, batch in zip(drawn, every, strict=True):
        for examples, size in zip(batch.examples, batch.size, strict=True):
            np.add.at(row, examples[:size], 1)
    assert drawn.max() == 1
    np.testing.assert_allclose(drawn.mean(0), 0.2, atol=0.035)
    assert drawn.sum(1).var() == pytest.approx(80 * 0.2 * 0.8, rel=0.1)
    assert len(np.unique(np.reshape([x.keys for x in every], (-1, 2)), axis=0)) == 2000 * 2 * 2
    # Another process of the same worker draws the same, whichever steps it has prefetched.
    assert (poisson(records).batch(7, workers=[1]).examples == every[7].examples[1:]).all()
    assert (poisson(records, secret=b"other").batch(7).examples != every[7].examples).any()


def pulled_toward(examples, shards, *, norm=1.0, batch_size=1):
    """A trainer in which the gradient of an example is the example itself, and each worker is alone."""
    records = jd.data.Stream(examples, shards, batch_size=batch_size, seed=0)
    task = jd.tasks.Task(
        lambda key: jnp.zeros(()), lambda w, x, key: (-(w * x).mean(), {}), records
    )
    algorithm = jd.local_sgd(optax.sgd(1.0), period=99)
    return trainer_of(
        experiment(task, algorithm=algorithm, privacy=privacy(clip_norm=norm))
    ), records


def test_an_empty_sample_and_an_infinite_gradient_move_nothing_and_end_nothing():
    trainer, records = pulled_toward(np.array([1, np.inf], np.float32), [[0], [1]])
    batch = poisson(records).batch(0)._replace(size=np.array([0, 1], np.int32))
    state, metrics = trainer.step(trainer.init(jnp.zeros(())), batch)
    assert trainer.gradient_at(state).tolist() == [0, 0]
    assert metrics["finite"].all()
    assert metrics["workers"]["non_finite_gradients"].tolist() == [0, 1]


def test_an_ordinary_batch_cannot_train_a_private_step():
    trainer, records = pulled_toward(np.ones(2, np.float32), [[0], [1]])
    state, _ = trainer.step(trainer.init(jnp.zeros(())), records.batch(0))
    assert np.isnan(trainer.readout(state))


def test_dropout_follows_the_secret_and_the_state_of_the_model_does_not():
    def init(key):
        return nnx.Sequential(
            nnx.Dropout(0.5, rngs=nnx.Rngs(key)), nnx.Linear(4, 1, rngs=nnx.Rngs(key))
        )

    records = stream((64,), 64, np.full((64, 4), 0.1, np.float32))
    trainer = trainer_of(
        experiment(jd.tasks.Task(init, lambda m, x, key: (m(x).mean(), {}), records))
    )
    first = init(0)
    a, b = (
        trainer.readout(
            trainer.step(trainer.init(first), poisson(records, secret=x).batch(0))[0]
        ).layers
        for x in (b"a", b"b")
    )
    kept = (first.layers[1].kernel[...] - a[1].kernel[...]) / (0.1 * 0.2)
    assert (abs(kept - 0.5) < 0.25).all()
    assert (a[1].kernel[...] != b[1].kernel[...]).any()
    assert a[0].rngs.key[...] == b[0].rngs.key[...]


@pytest.mark.essential
@pytest.mark.slow
def test_an_audit_stays_below_epsilon_only_with_clipping_and_noise():
    """Each of 2,000 workers is one training on two records, and half of them have a planted one."""
    examples = np.zeros(4000, np.float32)
    examples[:2000:2] = 100
    noise = accounting.calibrate(0.5, 4, epsilon=2.0, delta=1e-5, spent=Counter()).noise_multiplier

    def audited(norm, multiplier):
        trainer, records = pulled_toward(examples, np.arange(4000).reshape(-1, 2), norm=norm)
        state, batches = trainer.init(jnp.zeros(())), poisson(records, multiplier)
        for step in range(4):
            state, _ = trainer.step(state, batches.batch(step))
        scores = np.asarray(trainer.gradient_at(state)).reshape(2, -1)
        return (
            jax_privacy().auditing.CanaryScoreAuditor(*scores).epsilon_clopper_pearson(0.05, 1e-5)
        )

    assert 0 < audited(1.0, noise) < 2.0
    assert audited(1.0, 0.0) > 2.0
    assert audited(1e6, noise / 1e6) > 2.0


@pytest.mark.interop
def test_clipped_gradients_and_epsilon_are_those_of_opacus():
    opacus, torch = pytest.importorskip("opacus"), pytest.importorskip("torch")
    records = stream((96,), 96)
    trainer = trainer_of(experiment(TASK._replace(stream=records)))
    ours = trainer.readout(trainer.step(trainer.init(START), poisson(records).batch(0))[0])
    layer = torch.nn.Linear(4, 2)
    layer.load_state_dict({"weight": torch.tensor(START["w"].T), "bias": torch.zeros(2)})
    model, (x, y) = opacus.GradSampleModule(layer), map(torch.tensor, EXAMPLES.values())
    optimizer = opacus.optimizers.DPOptimizer(
        torch.optim.SGD(model.parameters(), 0.1),
        noise_multiplier=0,
        max_grad_norm=NORM,
        expected_batch_size=96,
    )
    with warnings.catch_warnings(action="ignore"):  # Opacus warns of its own hooks and orders.
        (((model(2 * x) - y) ** 2).sum(-1).mean() / 2).backward()
        optimizer.step()
        np.testing.assert_allclose(ours["w"], layer.weight.detach().numpy().T, atol=1e-6)
        np.testing.assert_allclose(ours["b"], layer.bias.detach().numpy(), atol=1e-6)
        for history in ([(1.1, 0.01, 1000)], [(4.0, 0.25, 100), (2.0, 0.1, 50)]):
            theirs = opacus.accountants.PRVAccountant()
            theirs.history = history
            steps = Counter({accounting.Mechanism(rate, noise): n for noise, rate, n in history})
            # Opacus adds its margin of error to its estimate.
            estimate = theirs.get_epsilon(1e-5, eps_error=0.01) - 0.01
            assert accounting.compute_epsilon_bound(steps, 1e-5) == pytest.approx(
                estimate, abs=2e-3
            )


def test_a_worker_has_its_own_noise_in_whichever_process_it_runs():
    batches = poisson(stream((20, 60), examples=np.arange(80)))
    keys = batches.batch(7).keys
    for worker in range(2):
        np.testing.assert_array_equal(batches.batch(7, workers=[worker]).keys[0], keys[worker])


def test_an_algorithm_cannot_read_the_loss_which_has_no_noise():
    def step_by_loss(grads, state, params, *, value, **_):
        return jax.tree.map(lambda x: value * x, grads), state

    optimizer = optax.GradientTransformationExtraArgs(optax.init_empty_state, step_by_loss)
    trainer = trainer_of(experiment(algorithm=jd.all_reduce(optimizer)))
    state, _ = trainer.step(trainer.init(START), poisson(stream(), shares_noise=True).batch(0))
    assert np.isnan(trainer.readout(state)["w"]).all()
