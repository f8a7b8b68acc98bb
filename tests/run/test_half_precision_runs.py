"""A run records and saves its loss scale, and the built-in tasks keep their targets in half precision."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pandas as pd
import pytest
import runs
from support import joint_jobs

import jaxdist as jd
from jaxdist.run.experiment import trainer_of

HALF = jd.Execution(compute_dtype=jnp.float16)
DILOCO = jd.diloco(optax.sgd(0.05, momentum=0.5), optax.sgd(0.7), period=joint_jobs.PERIOD)
make_experiment = partial(joint_jobs.experiment, execution=HALF)


@pytest.mark.slow
@pytest.mark.essential
def test_a_run_survives_overflows_and_resumes_with_its_scale(tmp_path, standard_promotion):
    schedule = optax.linear_schedule(0.1, 0.0, 10)
    make = partial(
        make_experiment, jd.all_reduce(optax.sgd(schedule)), schedules={"learning_rate": schedule}
    )
    history = jd.train(make(steps=9), tmp_path / "whole", verbose=False).history
    for steps in 3, 9:
        jd.train(make(steps=steps), tmp_path / "resumed", verbose=False)

    skipped = np.append(0, history["overflows"][:-1])
    assert skipped[3] > 0
    np.testing.assert_array_equal(history["loss_scale"], 2 ** (15 - skipped))
    np.testing.assert_allclose(
        history["learning_rate"], 0.1 - 0.01 * (np.arange(9) - skipped), 1e-6
    )
    for name in "loss", "loss_scale":
        assert [record[name] for record in runs.lines(tmp_path / "resumed")] == history[
            name
        ].tolist()


@pytest.mark.slow
def test_sites_in_float16_train_the_model_of_one_launch(tmp_path, standard_promotion):
    def train_site(site):
        joint = jd.Joint(tmp_path / "shared", site=site, sites=2)
        return joint_jobs.train(make_experiment(DILOCO, steps=9, joint=joint), tmp_path / str(site))

    expected = joint_jobs.train(make_experiment(DILOCO, steps=9), tmp_path / "launch")
    assert runs.lines(tmp_path / "launch")[-1]["overflows"] > 0
    for model in joint_jobs.together(partial(train_site, 0), partial(train_site, 1)):
        np.testing.assert_allclose(model, expected, rtol=1e-5)


def test_a_private_training_has_no_scale_that_could_follow_its_data(standard_promotion):
    def has_scale(algorithm, privacy=None):
        stream = jd.data.Stream(np.ones((8, 2), np.float32), [range(8)], batch_size=2, seed=0)
        task = jd.tasks.Task(lambda key: jnp.zeros(2), lambda w, x: (x @ w).mean(), stream)
        experiment = jd.Experiment(
            algorithm=algorithm, task=task, steps=3, workers=1, execution=HALF, privacy=privacy
        )
        return hasattr(trainer_of(experiment).abstract_state(jnp.zeros(2)).local, "loss_scale")

    noise = jd.privacy.gaussian_noise(norm=1, multiplier=1.0, clients=1, seed=0)
    client = jd.privacy.clipped(optax.sgd(0.1), norm=1)
    assert has_scale(DILOCO)
    assert not has_scale(DILOCO, jd.DPSGD(epsilon=3, delta=1e-5, clip_norm=1, ledger="none"))
    assert not has_scale(jd.federated(client, optax.chain(noise, optax.sgd(1.0)), local_steps=3))


@pytest.mark.parametrize("is_cast_by_loss", [False, True])
@pytest.mark.parametrize("protects", ["records", "clients"])
def test_a_private_training_rejects_float16(
    protects, is_cast_by_loss, tmp_path, standard_promotion
):
    def loss(w, x):
        return (x.astype(jnp.float16) @ w.astype(jnp.float16)).astype(jnp.float32).mean()

    stream = jd.data.Stream(np.ones((8, 2), np.float32), [range(8)], batch_size=2, seed=0)
    options = {
        "algorithm": DILOCO,
        "privacy": jd.DPSGD(epsilon=3, delta=1e-5, clip_norm=1, ledger="none"),
    }
    if protects == "clients":
        client = jd.privacy.clipped(optax.sgd(0.1), norm=1)
        options = {"algorithm": jd.federated(client, local_steps=3)}
    experiment = jd.Experiment(
        task=jd.tasks.Task(lambda key: jnp.zeros(2), loss, stream),
        steps=3,
        workers=1,
        execution=jd.Execution() if is_cast_by_loss else HALF,
        **options,
    )
    with pytest.raises(jd.Refused, match=r"private training can have none.*bfloat16"):
        jd.train(experiment, tmp_path / "run", verbose=False)
    assert not (tmp_path / "run" / "checkpoints").exists()


@pytest.mark.slow
def test_a_run_in_16_bits_needs_force_to_gain_master_weights(tmp_path, standard_promotion):
    def train(steps, master_weights, **options):
        stream = jd.data.Stream(np.ones((8, 2), np.float32), [range(8)], batch_size=2, seed=0)
        experiment = jd.Experiment(
            algorithm=jd.all_reduce(optax.sgd(0.1)),
            task=jd.tasks.Task(
                lambda key: jnp.zeros(2, jnp.bfloat16), lambda w, x: (x @ w).mean(), stream
            ),
            steps=steps,
            workers=1,
            execution=jd.Execution(master_weights=master_weights),
        )
        return jd.train(experiment, tmp_path, verbose=False, **options)

    train(2, False)
    with pytest.raises(jd.Refused, match=r"master_weights was False and is True.*force"):
        train(4, True)
    with pytest.warns(jd.ResultWarning, match="changed after step 2"):
        assert train(4, True, resume="force").step == 4


def make_years(folder):
    years = 2010 + np.arange(200) / 20
    table = pd.DataFrame({"x": np.arange(200) % 7 / 3, "label": years})
    return jd.tasks.table(table, label="label", workers=1)


def make_dated_texts(folder):
    rows = [f"text number {i},{2010 + i / 20}" for i in range(200)]
    (folder / "texts.csv").write_text("\n".join(["text,label", *rows]))
    return jd.tasks.sentiment(folder / "texts.csv", workers=1)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("make_task", "target"),
    [
        (make_years, "label"),
        (lambda folder: jd.tasks.ratings(1), "rating"),
        pytest.param(make_dated_texts, "label", marks=pytest.mark.slow),
        pytest.param(
            lambda folder: jd.tasks.detection(batch_size=2), "box", marks=pytest.mark.slow
        ),
    ],
)
def test_a_task_sees_differences_of_targets_that_bfloat16_would_hide(
    make_task, target, tmp_path, standard_promotion
):
    task = make_task(tmp_path)
    trainer = jd.execute(
        jd.all_reduce(optax.sgd(0.0)), task.loss_fn, workers=1, compute_dtype=jnp.bfloat16
    )
    batch = task.stream.batch(0)
    rounded = batch[target].astype(jnp.bfloat16).astype(np.float32)

    def compute_loss(targets):
        state = trainer.init(task.init(jax.random.key(0)))
        return trainer.step(state, batch | {target: targets})[1]["loss"]

    assert abs(compute_loss(rounded) - compute_loss(rounded * 1.001)) > 0


@pytest.mark.slow
def test_overflows_that_no_scale_ends_get_a_message_whose_fix_works(tmp_path, standard_promotion):
    def train(steps, **options):
        stream = jd.data.Stream({"price": np.float32([2e5])}, [[0]], batch_size=1, seed=0)
        task = jd.tasks.Task(
            lambda key: jnp.zeros(()),
            lambda w, x: ((x["price"] @ w[None] / 1000 / 200 - 1) ** 2).mean(),
            stream,
        )
        execution = jd.Execution(compute_dtype=jd.MixedPrecision(jnp.float16, **options))
        experiment = jd.Experiment(
            algorithm=jd.all_reduce(optax.sgd(0.5)),
            task=task,
            steps=steps,
            workers=1,
            writers=[],
            execution=execution,
        )
        return jd.train(experiment, tmp_path, resume="overwrite", verbose=False)

    warns_of_loss = partial(
        pytest.warns, jd.ResultWarning, match="step 1 was skipped.*loss is not finite"
    )
    with (
        warns_of_loss(),
        pytest.raises(FloatingPointError, match="step 5: all steps were skipped.*keep_batch"),
    ):
        train(5)
    with (
        warns_of_loss(),
        pytest.raises(FloatingPointError, match="step 31: .*no loss scale has helped.*keep_batch"),
    ):
        train(35)
    np.testing.assert_allclose(train(5, keep_batch="price").model, 1, rtol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("spread", [False, True])
def test_a_transformer_in_float16_has_the_losses_of_float32(spread, tmp_path, standard_promotion):
    def train(dtype):
        model = jd.models.GPT(256, 16, 1, 2, 16)
        experiment = jd.Experiment(
            algorithm=jd.all_reduce(optax.sgd(0.5)),
            task=jd.tasks.text(2, model=model, batch_size=2, test_windows=2),
            steps=6,
            workers=2,
            writers=[],
            execution=jd.Execution(compute_dtype=dtype, spread_examples=spread),
        )
        return jd.train(experiment, tmp_path, resume="overwrite", verbose=False).history["loss"]

    np.testing.assert_allclose(train(jnp.float16), train(None), rtol=1e-3)
