"""What the recipes share: digits, losses, and the proof that every worker's gradient was used."""

from itertools import combinations

import jax
import jax.numpy as jnp
import numpy as np
import optax
from support.compilations import compilations

from jaxdist.data import Stream, digits, split

WORKERS, LR = 8, 0.1


def digit_stream(workers=WORKERS):
    data = digits.load()
    shards = split.by_label(data.train_labels, workers, seed=0)  # each worker sees other digits
    stream = Stream(
        {"image": data.train_images, "label": data.train_labels}, shards, batch_size=16, seed=0
    )
    return stream


def scaled(images):
    return images.astype(jnp.float32) / 16


def cross_entropy(logits, labels):
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


def own_gradients(loss_fn, params, batch):
    """The gradient of each worker at the first step, without jaxdist: [workers, parameters]."""
    workers = len(jax.tree.leaves(batch)[0])

    @jax.jit
    def gradients(params, batch):
        # Worker i's key at step t, as the docstring of `execute` says; here t and the seed are 0.
        key = jax.random.fold_in(jax.random.key(0), 0)
        keys = jax.vmap(lambda i: jax.random.fold_in(key, i))(jnp.arange(workers))
        gradient = jax.grad(lambda *args: loss_fn(*args)[0])
        return jax.vmap(gradient, in_axes=(None, 0, 0))(params, batch, keys)

    return rows(gradients(params, batch), workers)


def rows(tree, workers):
    """Leaves `[workers, ...]` as one matrix."""
    leaves = [np.asarray(x).reshape(workers, -1) for x in jax.tree.leaves(tree)]
    return np.concatenate(leaves, axis=1)


def flat(tree):
    return np.concatenate([np.ravel(x) for x in jax.tree.leaves(tree)])


def assert_every_gradient_counts(trainer, loss_fn, params, batch, *, weights=None):
    """After one step worker i stands at params - lr sum_j weights_ij grad_j, the grad_j all unlike.

    For SGD, whose momentum does not show at the first step. `weights` None: the mean.
    """
    grads = own_gradients(loss_fn, params, batch)
    workers = len(grads)
    assert all(np.abs(a - b).max() > 1e-3 for a, b in combinations(grads, 2))
    state, _ = trainer.step(trainer.init(params), batch)
    if weights is None:
        weights = np.full((workers, workers), 1 / workers)
    expected = flat(params) - LR * weights @ grads
    points = rows(trainer.gradient_at(state), workers)
    np.testing.assert_allclose(points, expected, rtol=1e-4, atol=1e-5)


def run(trainer, params, batches):
    state = trainer.init(params)
    losses = []
    for batch in batches:
        with compilations() as compiled:
            state, metrics = trainer.step(state, batch)
        assert not (losses and compiled), "only the first step compiles"
        losses.append(float(metrics["loss"]))
    return state, losses
