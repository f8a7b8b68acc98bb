"""Steps in float16, and private steps, move a model on one GPU as their references do."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from dp_sgd import private_runs
from one_gpu import flatten, make_text_task, measure_error
from stand_ins import small_llama
from trajectories import mesh_of

import jaxdist as jd
from jaxdist.dp_sgd.sampling import PoissonStream
from jaxdist.run.experiment import trainer_of

pytestmark = [pytest.mark.gpu, pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]


def draw_private_batch(stream, *, step=0, noise_multiplier=0.0):
    batches = PoissonStream(
        stream, b"secret", noise_multiplier=noise_multiplier, delta=1e-5, shares_noise=True
    )
    return batches.batch(step)


@pytest.mark.slow
def test_float16_lowers_its_loss_scale_and_then_takes_the_steps_of_float32():
    gain = 256.0  # With the first loss scale, the gradients of such a loss overflow.
    start = make_text_task().init(jax.random.key(0))

    def train(dtype, steps):
        task = make_text_task(dtype)

        def loss_fn(params, batch, key):
            return gain * task.loss_fn(params, batch, key)[0], {}

        algorithm = jd.all_reduce(optax.sgd(0.05 / gain))
        trainer = jd.execute(algorithm, loss_fn, workers=2, mesh=mesh_of(1), compute_dtype=dtype)
        state = trainer.init(start)
        for _ in range(steps):
            state, metrics = trainer.step(state, task.stream.batch(0))
        return flatten(trainer.readout(state)) - flatten(start), metrics

    update, metrics = train(jnp.float16, 12)
    overflows = int(metrics["overflows"])
    assert 0 < overflows < 10
    assert metrics["loss_scale"] == 2 ** (15 - overflows)

    with jax.default_matmul_precision("highest"):
        expected, _ = train(None, 12 - overflows)
    assert measure_error(update, expected) < 0.01


def test_private_steps_without_noise_are_those_of_numpy():
    model = {name: np.float64(private_runs.START[name]) for name in "wb"}
    with jax.default_matmul_precision("highest"):
        trainer = trainer_of(private_runs.experiment(), mesh=mesh_of(1))
        state = trainer.init(private_runs.START)
        for step in range(4):
            batch = draw_private_batch(private_runs.stream(), step=step)
            state, _ = trainer.step(state, batch)

            is_drawn = np.arange(batch.examples["x"].shape[1]) < batch.size[:, None]
            total = private_runs.clipped_sum(model, *(batch.examples[x][is_drawn] for x in "xy"))
            model = {name: x - 0.1 * total[name] / 16 for name, x in model.items()}

    for name, expected in model.items():
        np.testing.assert_allclose(trainer.readout(state)[name], expected, atol=2e-6)


@pytest.mark.slow
@pytest.mark.essential
def test_a_private_llama_in_bfloat16_has_the_step_of_float32_and_the_declared_noise(tmp_path):
    clip_norm, noise_multiplier = 0.5, 2.0
    chats = [small_llama.chat(f"q{number}", "ab" * (1 + number)) for number in range(12)]
    file = small_llama.write_chats(tmp_path / "chats.jsonl", chats)

    def compute_updates(dtype, multipliers):
        task = make_text_task(dtype, tokenizer=small_llama.tokenizer(), file=file, private=True)
        experiment = private_runs.experiment(
            task,
            algorithm=jd.all_reduce(optax.sgd(1.0)),
            privacy=private_runs.privacy(clip_norm=clip_norm),
        )
        trainer = trainer_of(experiment, mesh=mesh_of(1))
        start = task.init(jax.random.key(0))
        for multiplier in multipliers:
            batch = draw_private_batch(task.stream, noise_multiplier=multiplier)
            state, _ = trainer.step(trainer.init(start), batch)
            yield flatten(trainer.readout(state)) - flatten(start)

    clean, noisy = compute_updates(jnp.bfloat16, [0.0, noise_multiplier])
    with jax.default_matmul_precision("highest"):
        (expected,) = compute_updates(None, [0.0])

    assert measure_error(clean, expected) < 0.05
    # The sum of the gradients is divided by the expected number of examples, which is four.
    assert np.std(noisy - clean) == pytest.approx(noise_multiplier * clip_norm / 4, rel=0.02)
