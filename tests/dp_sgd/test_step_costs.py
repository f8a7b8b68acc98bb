"""A sharded private step computes its samples and not their padding, and `inspect` counts that."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from private_runs import experiment, stream

import jaxdist as jd
from benchmarks.privacy.private_traffic import compare_traffic
from jaxdist.dp_sgd.sampling import PoissonStream
from jaxdist.run.experiment import model_shapes, trainer_of
from jaxdist.run.privacy.step_costs import inspect_private_step

pytestmark = [pytest.mark.usefixtures("standard_promotion"), pytest.mark.medium]
RECORDS = stream((2000, 2000), 16, np.ones((4000, 4, 64), np.float32))
TASK = jd.tasks.Task(
    lambda key: jnp.zeros((64, 64)), lambda w, x, key: (jnp.tanh(x @ w).mean(), {}), RECORDS
)


def sample():
    return PoissonStream(RECORDS, b"a", noise_multiplier=0, delta=1e-5, shares_noise=True)


def test_every_process_knows_the_largest_sample():
    largest = sample().batch(3).size.max()
    for worker in range(2):
        assert sample().batch(3, workers=[worker]).computed_size == largest


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(2, 2), (1, 1)])
def test_inspect_counts_the_microbatches_that_the_samples_need(shape):
    private = experiment(TASK, execution=jd.Execution(accumulate=4))
    mesh = jd.make_mesh(shape, ("worker", "fsdp"), devices=jax.devices()[: np.prod(shape)])
    typical, mean = inspect_private_step(
        private, trainer_of(private, mesh=mesh), model_shapes(private)
    )
    batches = sample()
    needed = np.mean([np.ceil(batches.batch(step).size.max() / 4) for step in range(500)])
    assert mean.microbatches == pytest.approx(needed, rel=0.03)
    # Two workers have four examples each, with one product forward and one backward.
    of_microbatch = 2 * 4 * 2 * (2 * 4 * 64 * 64) / mesh.size
    assert typical.flops == 5 * of_microbatch
    assert mean.flops == pytest.approx(mean.microbatches * of_microbatch)


@pytest.mark.slow
def test_private_lora_sends_about_as_much_as_plain_lora():
    model = jd.models.Llama(
        vocabulary=1024, context=512, layers=2, heads=8, kv_heads=4, width=512, hidden=1024
    )
    plain, _, private = compare_traffic(model, jax.devices()[:4], accumulate=8)
    assert 0.8 * plain < private < 1.2 * plain
