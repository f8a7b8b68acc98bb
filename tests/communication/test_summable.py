"""A compressor with the route `sum` gets a warning if the mean of its payloads is not that of the arrays."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.execution.sent_bytes import sent_bytes

GRADIENTS = np.float32([[8, 0], [0, 2]])


def trainer_of(encode, decode, route="sum"):
    compressor = jd.compress.Compressor("mine", encode, decode, False, lambda size: 0.0, route)
    algorithm = jd.all_reduce(optax.sgd(1.0), compressor=compressor)
    return jd.execute(algorithm, lambda w, x, key: (-w @ x, {}), workers=2)


def mean_of(trainer):
    state, _ = trainer.step(trainer.init(jnp.zeros(2)), GRADIENTS)
    return trainer.readout(state)


def with_scale(scale_of):
    def encode(key, x):
        scale = scale_of(key, x)
        return x / scale, scale

    return encode, lambda payload, like: payload[0] * payload[1]


NOT_SUMMABLE = {
    "own scale": with_scale(lambda key, x: abs(x).max()),
    "own divisor": (
        lambda key, x: (x / x.sum(), 1 / x.sum()),
        lambda payload, like: jnp.divide(*payload),
    ),
}
SUMMABLE = {
    "scale from the key": with_scale(lambda key, x: 1 + jax.random.uniform(key)),
    "common scale": with_scale(lambda key, x: jd.worker.mean(abs(x).max())),
    "two terms": (lambda key, x: (x / 4, 3 * x / 4), lambda payload, like: sum(payload)),
}


@pytest.mark.parametrize("name", NOT_SUMMABLE)
def test_a_payload_that_cannot_be_summed_is_rejected_whose_fix_gives_the_mean(name):
    with pytest.raises(jd.Refused, match='mine has route="sum".*write route="gather"'):
        trainer_of(*NOT_SUMMABLE[name]).lower(jnp.zeros(2), GRADIENTS)
    np.testing.assert_allclose(mean_of(trainer_of(*NOT_SUMMABLE[name], "gather")), [4, 1])


@pytest.mark.parametrize("name", SUMMABLE)
def test_a_payload_that_can_be_summed_gives_the_mean_without_a_warning(name):
    np.testing.assert_allclose(mean_of(trainer_of(*SUMMABLE[name])), [4, 1], rtol=1e-6)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("compressor", "expected"),
    [(jd.compress.cast(jnp.bfloat16, summed=True), 2 * 40), (jd.compress.random_k(0.25), 4 * 10)],
    ids=["cast", "random_k"],
)
def test_only_the_summed_values_count_as_sent(compressor, expected):
    algorithm = jd.all_reduce(optax.sgd(1.0), compressor=compressor)
    trainer = jd.execute(algorithm, lambda w, x, key: (-w @ x, {}), workers=2)
    assert sent_bytes(trainer, jnp.zeros(40))([0]) == [expected]
