"""Gradients in half precision are those of float32, but for the rounding of single numbers."""

import flax.linen
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs

import jaxdist as jd
from jaxdist.execution.sharding.state_sharding import default_mesh

pytestmark = pytest.mark.medium

EXAMPLES, TOKENS, FEATURES = 16, 64, 4


def loss(params, batch, key):
    """Each parameter gets a slope from all tokens; that of each token is exact in half precision."""
    x = params["embedding"][batch["tokens"]] @ params["kernel"] + params["bias"][None, None]
    return jnp.mean((x * params["scale"][None, None]).astype(jnp.float32)), {}


def gradient(workers, dtype, method=jd.all_reduce):
    ones = jnp.ones(FEATURES)
    params = {
        "embedding": jnp.ones((3, FEATURES)),
        "kernel": jnp.eye(FEATURES),
        "bias": ones,
        "scale": ones * FEATURES,
    }
    mesh = default_mesh(workers, jax.devices()[:1])
    made = jd.execute(method(optax.sgd(1.0)), loss, workers=workers, mesh=mesh, compute_dtype=dtype)
    batch = {"tokens": np.zeros((workers, EXAMPLES, TOKENS), np.int32)}
    state, _ = made.step(made.init(params), batch)
    return jax.tree.map(lambda x, y: np.asarray(x - y), params, made.readout(state))


@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float16])
@pytest.mark.parametrize("workers", [1, 4])
def test_gradients_summed_over_all_tokens_lose_no_terms(workers, dtype):
    """XLA on CPU would add only the first 256 of them to a sum in bfloat16."""
    half, expected = gradient(workers, dtype), gradient(workers, None)
    np.testing.assert_allclose(expected["bias"], 1)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0.01), half, expected)


@pytest.mark.slow
@pytest.mark.essential
def test_pooling_windows_lose_no_terms(standard_promotion):
    def pooled(params, batch, key):
        mean = flax.linen.avg_pool((params * batch)[None, :, :, None], (32, 32))
        return mean.astype(jnp.float32).sum(), {}

    made = jd.execute(jd.all_reduce(optax.sgd(1.0)), pooled, workers=1, compute_dtype=jnp.bfloat16)
    _, metrics = made.step(made.init(jnp.ones(())), np.ones((1, 32, 32), np.float32))
    assert metrics["loss"] == 1


@pytest.mark.parametrize(
    "wrap", [lambda f: f, jax.jit, jax.checkpoint], ids=["plain", "jit", "remat"]
)
def test_the_batch_is_rounded_only_where_it_meets_a_weight(wrap, standard_promotion):
    times = np.float32([601, 803, 905, 999])

    def loss_fn(w, times):
        assert times.dtype == jnp.bfloat16
        return (w * wrap(lambda t: jnp.sin(t / 2))(times)).astype(jnp.float32).mean()

    trainer = jd.execute(
        jd.all_reduce(optax.sgd(1.0)), loss_fn, accumulate=2, compute_dtype=jnp.bfloat16
    )
    state, _ = trainer.step(trainer.init(0.0), times)
    assert -trainer.readout(state) == pytest.approx(np.sin(times / 2).mean(), abs=2**-8)


def test_a_frozen_table_stays_exact_inside_a_scan(standard_promotion):
    def loss_fn(model, levels):
        noise = jax.lax.map(lambda t: jnp.sqrt(1 - model["alphas"][t]), levels)
        return (model["w"] * noise).astype(jnp.float32).mean()

    algorithm = jd.all_reduce(optax.sgd(1.0))
    trainer = jd.execute(algorithm, loss_fn, frozen="alphas", compute_dtype=jnp.bfloat16)
    state = trainer.init({"w": 1.0, "alphas": np.float32([0.9999, 0.5])})
    assert trainer.step(state, np.zeros(8, np.int32))[1]["loss"] == pytest.approx(0.01, rel=0.01)


def cast_itself(w, x):
    return 2.0**-30 * (x.astype(jnp.float16) @ w.astype(jnp.float16)).astype(jnp.float32).mean()


@pytest.mark.parametrize(
    "options", [{}, {"worker_axis": "data"}, {"compute_dtype": jnp.bfloat16}], ids=str
)
def test_a_model_that_casts_itself_to_float16_gets_a_loss_scale(options):
    trainer = jd.execute(jd.all_reduce(optax.sgd(2.0**30)), cast_itself, **options)
    state, metrics = trainer.steps(
        trainer.init(np.zeros(2, np.float32)), np.ones((2, 8, 2), np.float32)
    )
    assert trainer.readout(state).tolist() == [-2, -2]
    assert metrics["loss_scale"].tolist() == [2**15] * 2


def test_the_scale_of_such_a_model_can_be_turned_off():
    precision = jd.MixedPrecision(None, loss_scale=None)
    trainer = jd.execute(jd.all_reduce(optax.sgd(2.0**30)), cast_itself, compute_dtype=precision)
    state, metrics = trainer.step(
        trainer.init(np.zeros(2, np.float32)), np.ones((8, 2), np.float32)
    )
    assert "loss_scale" not in metrics
    assert not trainer.readout(state).any()


def test_a_checked_trainer_starts_with_the_scale_so_that_a_scan_can_carry_its_state():
    trainer = jd.execute(jd.all_reduce(optax.sgd(2.0**30)), cast_itself)
    start, batches = np.zeros(2, np.float32), np.ones((2, 8, 2), np.float32)
    trainer.init(start)
    trainer.check(trainer.abstract_state(start), batches[0])
    state, _ = jax.lax.scan(trainer.step, trainer.init(start), batches)
    assert trainer.readout(state).tolist() == [-2, -2]


def test_a_run_of_such_a_model_resumes_with_its_scale(tmp_path):
    def train(folder, steps):
        stream = jd.data.Stream(
            np.full((8, 2), 8, np.float32), [range(4), range(4, 8)], batch_size=2, seed=0
        )
        task = jd.tasks.Task(
            init=lambda key: jnp.zeros(2),
            loss_fn=lambda w, x: 2.0**30 * cast_itself(w, x),
            stream=stream,
        )
        algorithm = jd.all_reduce(optax.sgd(1.0))
        experiment = jd.Experiment(
            algorithm=algorithm, task=task, steps=steps, workers=2, writers=()
        )
        jd.train(experiment, folder, verbose=False)
        return [line["loss_scale"] for line in runs.lines(folder)]

    train(tmp_path, 8)
    assert train(tmp_path, 10) == [2**15, 2**14, 2**13] + [2**12] * 7


@pytest.mark.parametrize("options", [{}, {"worker_axis": "data"}], ids=str)
def test_a_loop_of_such_a_model_restores_its_scale(options, tmp_path):
    def make_trainer():
        return jd.execute(
            jd.all_reduce(optax.sgd(1.0)), lambda w, x: 2.0**30 * cast_itself(w, x), **options
        )

    start, batch = np.zeros(2, np.float32), np.full((8, 2), 64, np.float32)
    first, second = make_trainer(), make_trainer()
    jd.checkpoint.save(tmp_path, 8, first.steps(first.init(start), np.stack([batch] * 8))[0])
    _, metrics = second.step(jd.checkpoint.restore(tmp_path, second.init(start)).state, batch)
    assert metrics["loss_scale"] == 2**9


@pytest.mark.parametrize("accumulate", [1, 2])
def test_a_count_among_the_metrics_is_not_rounded(accumulate):
    def loss_fn(w, mask):
        return (w * mask).mean(), {"count": mask.sum()}

    algorithm = jd.all_reduce(optax.sgd(1.0))
    trainer = jd.execute(algorithm, loss_fn, accumulate=accumulate, compute_dtype=jnp.bfloat16)
    assert trainer.step(trainer.init(0.0), np.ones((8, 301), np.float32))[1]["count"] == 2408
