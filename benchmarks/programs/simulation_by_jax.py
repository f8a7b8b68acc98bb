"""The federated job in hand-written JAX: the images stay on the device, and a call takes ten rounds.

A second argument `products` computes the convolutions as matrix products of patches. Otherwise `jax.vmap`
makes grouped convolutions of them.
"""

import sys
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import simulation_job as jobs

Params = list[tuple[jax.Array, jax.Array]]

JOB = jobs.read_job()


def convolve(x: jax.Array, kernel: jax.Array) -> jax.Array:
    """A 3x3 convolution without padding."""
    if "products" not in sys.argv:
        axes = "NHWC", "HWIO", "NHWC"
        return jax.lax.conv_general_dilated(x, kernel, (1, 1), "VALID", dimension_numbers=axes)
    side = x.shape[1] - 2
    patches = [x[:, i : i + side, j : j + side] for i in range(3) for j in range(3)]
    return jnp.concatenate(patches, axis=-1) @ kernel.reshape(-1, kernel.shape[-1])


def compute_logits(params: Params, images: jax.Array, key: jax.Array | None = None) -> jax.Array:
    """The CNN, with dropout if there is a key."""

    def drop(x: jax.Array, layer: int) -> jax.Array:
        if key is None:
            return x
        kept = 1 - jobs.DROPOUTS[layer]
        is_kept = jax.random.bernoulli(jax.random.fold_in(key, layer), kept, x.shape)
        return jnp.where(is_kept, x / kept, 0)

    x = (images / 255 - JOB.mean) / JOB.std
    for kernel, bias in params[:2]:
        x = jax.nn.relu(convolve(x, kernel) + bias)
    x = x.reshape(-1, 14, 2, 14, 2, 64).max(axis=(2, 4)).reshape(len(x), -1)
    (hidden_kernel, hidden_bias), (kernel, bias) = params[2:]
    x = jax.nn.relu(drop(x, 0) @ hidden_kernel + hidden_bias)
    return drop(x, 1) @ kernel + bias


def compute_loss(params: Params, images: jax.Array, labels: jax.Array, key: jax.Array) -> jax.Array:
    """The mean cross-entropy."""
    scores = jax.nn.log_softmax(compute_logits(params, images, key))
    return -jnp.take_along_axis(scores, labels[:, None], axis=1).mean()


@partial(jax.jit, donate_argnums=0)
def take_rounds(
    params: Params, images: jax.Array, labels: jax.Array, rows: jax.Array, key: jax.Array
) -> Params:
    """Some rounds of FedAvg, for the rows [rounds, local steps, clients, batch]."""
    clients = rows.shape[2]

    def take_step(models: Params, inputs: tuple[jax.Array, jax.Array]) -> tuple[Params, None]:
        rows, keys = inputs
        grads = jax.vmap(jax.grad(compute_loss))(models, images[rows], labels[rows], keys)
        return jax.tree.map(lambda x, g: x - jobs.LEARNING_RATE * g, models, grads), None

    def take_round(params: Params, inputs: tuple[jax.Array, jax.Array]) -> tuple[Params, None]:
        models = jax.tree.map(lambda x: jnp.broadcast_to(x, (clients, *x.shape)), params)
        models, _ = jax.lax.scan(take_step, models, inputs)
        return jax.tree.map(lambda x: x.mean(0), models), None

    return jax.lax.scan(take_round, params, (rows, jax.random.split(key, rows.shape[:3])))[0]


@jax.jit
def measure_accuracy(params: Params, images: jax.Array, labels: jax.Array) -> jax.Array:
    """The share of correct predictions."""

    def classify(image: jax.Array) -> jax.Array:
        return compute_logits(params, image[None]).argmax()

    return jnp.mean(jax.lax.map(classify, images, batch_size=jobs.TEST_BATCH_SIZE) == labels)


def main() -> None:
    """Trains the job."""
    params = [(jnp.asarray(kernel), jnp.zeros(kernel.shape[-1])) for kernel in JOB.kernels]
    train = jax.device_put((JOB.images, JOB.labels))
    test = jax.device_put((JOB.test_images, JOB.test_labels))
    rng = np.random.default_rng(0)
    accuracy = None
    calls = JOB.cohorts.reshape(-1, jobs.EVALUATION_ROUNDS, JOB.cohorts.shape[1])
    for number, cohorts in enumerate(calls):
        rows = jobs.CLIENT_IMAGES * cohorts[..., None] + np.arange(jobs.CLIENT_IMAGES)
        rows = rng.permuted(rows, axis=2).reshape(*cohorts.shape, jobs.LOCAL_STEPS, -1)
        rows = rows.swapaxes(1, 2).astype(np.int32)
        params = take_rounds(params, *train, rows, jax.random.key(number))
        if accuracy is not None:  # It is read one call late, so that the device never waits.
            jobs.report_accuracy(accuracy)
        accuracy = measure_accuracy(params, *test)
    jobs.report_accuracy(accuracy)


if __name__ == "__main__":
    main()
