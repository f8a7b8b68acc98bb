"""Where a count is asked for, an integer of NumPy or JAX gives the same as one of Python."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample

import jaxdist as jd

KINDS = {"np.int64": np.int64, "np.array": np.array, "jnp.array": jnp.int32}
SGD = optax.sgd(0.1)
ALGORITHMS = {
    "local_sgd": lambda n: jd.local_sgd(SGD, period=n(4), start=n(2)),
    "diloco": lambda n: jd.diloco(SGD, SGD, period=n(4)),
    "streaming_diloco": lambda n: jd.streaming_diloco(
        SGD, SGD, period=n(4), fragments=n(2), delay=n(1)
    ),
    "push_sum": lambda n: jd.push_sum(SGD, jd.topology.exponential(n(8)), delay=n(2)),
    "downpour": lambda n: jd.downpour(
        SGD, push_every=n(2), pull_every=n(2), clock=jd.clock.constant(n(8))
    ),
    "lbfgs": lambda n: jd.lbfgs(memory=n(3), trials=n(2)),
    "power_sgd": lambda n: jd.all_reduce(SGD, reducer=jd.compress.power_sgd(n(2), start=n(1))),
    "int8": lambda n: jd.all_reduce(SGD, compressor=jd.compress.int8(n(4))),
}


def pull(params, target, key):
    return sum(jnp.mean((x[None] - target) ** 2) for x in params), {}


def program(algorithm, n, **more):
    """The program of a step, as text."""
    trainer = jd.execute(algorithm, pull, workers=n(8), seed=n(1), **more)
    return trainer.lower([jnp.zeros(4), jnp.ones(4)], np.zeros((8, 4, 4), np.float32)).as_text()


@pytest.mark.medium
@pytest.mark.parametrize("kind", sample(KINDS, ["jnp.array"]))
@pytest.mark.parametrize("name", sample(ALGORITHMS, [*ALGORITHMS][::3]))
def test_numpy_counts_give_the_same_program(name, kind):
    make, n = ALGORITHMS[name], KINDS[kind]
    assert program(make(n), n, accumulate=n(2)) == program(make(int), int, accumulate=2)


@pytest.mark.medium
@pytest.mark.parametrize("kind", sample(KINDS, ["jnp.array"]))
def test_numpy_counts_give_the_same_run_and_record(tmp_path, kind):
    def train(folder, n):
        task = jd.tasks.digits(n(2), batch_size=n(4), seed=n(0))
        experiment = jd.Experiment(
            algorithm=jd.all_reduce(SGD),
            task=task,
            steps=n(4),
            workers=n(2),
            seed=n(0),
            evaluate_every=n(4),
            save_every=n(2),
            report_every=n(2),
            steps_per_call=n(2),
            keep=jd.checkpoint.Keep(newest=n(1), every=n(2)),
            stop=jd.early_stopping("test/accuracy", patience=n(3)),
            writers=(),
        )
        return jd.train(experiment, folder, log=lambda line: None)

    assert train(tmp_path, KINDS[kind]).finished
    assert train(tmp_path, int).finished  # a record of other values would be refused


@pytest.mark.parametrize("wrong", [True, np.True_, 4.0, np.float64(4), np.array([4]), "4", None])
def test_non_integer_counts_are_rejected(wrong):
    with pytest.raises(jd.Refused, match="is not a number of steps"):
        jd.local_sgd(SGD, period=wrong)
