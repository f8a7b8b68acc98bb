"""A compute dtype rounds what enters the model, and not what its outputs are compared with."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")
# bfloat16 rounds each of these entries so that a prediction of 100 seems right.
BATCH = {
    "x": np.ones((4, 1), np.float32),
    "y": np.full(4, 100.2, np.float32),
    "last": np.full(4, 0.2, np.float32),
    "count": np.full(4, 401, np.int32),
}
LOSSES = {
    "difference": lambda out, b: jnp.mean((out - b["y"]) ** 2),
    "quotient": lambda out, b: jnp.mean((out / b["y"] - 1) ** 2),
    "offset": lambda out, b: jnp.mean((out + b["last"] - 100) ** 2),
    "product of errors": lambda out, b: (out - b["y"]) @ (out - b["y"]),
    "jitted": jax.jit(lambda out, b: optax.huber_loss(out, b["y"]).mean()),
    "integers": lambda out, b: jnp.mean((4 * out - b["count"]) ** 2),
    "jitted integers": lambda out, b: jax.jit(lambda x, n: (4 * x - n) ** 2)(
        out, b["count"]
    ).mean(),
}


@pytest.mark.parametrize("name", LOSSES)
def test_a_target_is_not_rounded(name):
    def loss(w, batch):
        return 1000 * LOSSES[name](batch["x"] @ w, batch)

    w = np.float32([100])
    trainer = jd.execute(jd.all_reduce(optax.sgd(1.0)), loss, workers=1, compute_dtype=jnp.bfloat16)
    state, _ = trainer.step(trainer.init(w), jax.tree.map(lambda x: x[None], BATCH))
    np.testing.assert_allclose(w - trainer.readout(state), jax.grad(loss)(w, BATCH), rtol=2**-6)


def test_a_mask_between_two_products_does_not_widen_the_activations():
    def loss(w, batch):
        hidden = jnp.tanh((batch["x"] @ w) * batch["x"])
        return jnp.mean(hidden @ w)

    trainer = jd.execute(jd.all_reduce(optax.sgd(1.0)), loss, workers=1, compute_dtype=jnp.bfloat16)
    text = trainer.lower(jnp.ones((1, 1)), {"x": BATCH["x"][None]}).as_text()
    (line,) = [x for x in text.splitlines() if "stablehlo.tanh" in x]
    assert "bf16" in line
