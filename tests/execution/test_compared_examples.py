"""Gradient accumulation warns of a loss that compares its examples, and of no other."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")
# All axes have the length of a microbatch, so that no shape tells the examples from the others.
N = 4
BATCH = {"x": np.ones((2, 2 * N, N, N), np.float32), "tokens": np.ones((2, 2 * N, N), np.int32)}


def check(loss, *, metric=lambda w, batch: 0.0, accumulate=2):
    def loss_fn(w, batch, key):
        return jnp.mean(loss(w, batch)), {"metric": jnp.mean(metric(w, batch))}

    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss_fn, workers=2, accumulate=accumulate)
    trainer.check(trainer.abstract_state(jnp.eye(N)), BATCH)


def embed_images(w, batch):
    x = jax.lax.conv(batch["x"][:, None], w[None, None], (1, 1), "SAME")
    return nn.max_pool(x.transpose(0, 2, 3, 1), (2, 2), (2, 2)).reshape(len(x), -1) @ w


def embed_tokens(w, batch):
    def layer(x, w):
        x = x + nn.dot_product_attention(*[x[:, :, None]] * 3)[:, :, 0]
        return jax.nn.gelu(x.reshape(-1, N) @ w).reshape(x.shape), None

    x, _ = jax.lax.scan(jax.checkpoint(layer), w[batch["tokens"]], jnp.stack([w, w]))
    return x[jnp.arange(len(x)), batch["tokens"].argmax(1)]


def clip(w, batch):
    logits = embed_images(w, batch) @ embed_tokens(w, batch).T
    return optax.softmax_cross_entropy_with_integer_labels(logits, jnp.arange(len(logits)))


def simclr(w, batch):
    views = jnp.concatenate([batch["x"][:, 0], batch["x"][:, 1]]) @ w
    return optax.losses.ntxent(views, jnp.arange(len(views)) % (len(views) // 2))


def hardest_negative(w, batch):
    z = jax.vmap(lambda x: x.sum(0) @ w)(batch["x"])
    return -jnp.linalg.norm(z[:, None] - z[None], axis=-1).min(1)


def cox(w, batch):
    risks = embed_images(w, batch).sum(1)
    return jax.lax.cumlogsumexp(risks) - risks


@pytest.mark.parametrize("loss", [clip, simclr, hardest_negative, cox])
def test_a_loss_that_compares_examples_gets_a_warning_if_they_are_split(loss):
    with pytest.warns(jd.ResultWarning, match="contrastive .* accumulate=2 the batch has 4 parts"):
        check(loss)
    with pytest.warns(
        jd.ResultWarning, match="contrastive .* write jd.execute without workers=2, on global"
    ):
        check(loss, accumulate=1)


def time_major_attention(w, batch):
    x = (batch["x"].swapaxes(0, 1).reshape(-1, N) @ w).reshape(N, -1, N)
    return jax.nn.logsumexp(jnp.einsum("sbd,tbd->bst", x, x), -1)


def recurrent(w, batch):
    x = batch["x"].swapaxes(0, 1)
    states = jax.lax.scan(lambda h, x: (jnp.tanh(h @ w + x), h), x[0], x)[1]
    return jnp.einsum("sbd,tbd->bst", states, states).max(-1).cumsum(1)


SEPARATE = {
    "attention": embed_tokens,
    "time-major attention": time_major_attention,
    "recurrent": recurrent,
    "pairs of features": lambda w, batch: batch["x"][..., None] * (batch["x"] @ w)[:, :, None],
    "diagonal": lambda w, batch: jnp.diag(embed_images(w, batch) @ batch["x"][:, 0].T),
    "trace": lambda w, batch: jnp.trace(embed_images(w, batch) @ batch["x"][:, 0].T) / N,
}


@pytest.mark.parametrize("name", SEPARATE)
def test_a_mean_over_examples_gets_no_warning(name):
    check(SEPARATE[name])


def test_a_metric_may_compare_examples():
    check(embed_images, metric=hardest_negative)
