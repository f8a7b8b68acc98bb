"""Trains the same network written in plain JAX, in Flax Linen and in Flax NNX.

    python examples/your_own_model.py [--steps 100]

jaxdist needs two things from a model: its parameters, as any pytree of arrays, and a pure function from
parameters and images to logits.

It prints:

    plain JAX  test accuracy 0.956
    Linen      test accuracy 0.956
    NNX        test accuracy 0.953
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro
from flax import linen, nnx

import jaxdist as jd


def make_jax_model(key):
    """A dict of arrays, and a function."""
    hidden_key, out_key = jax.random.split(key)
    params = {
        "hidden": jax.random.normal(hidden_key, (64, 32)) / 8,
        "out": jax.random.normal(out_key, (32, 10)) / 8,
    }

    def apply_fn(params, x):
        return jax.nn.relu(x @ params["hidden"]) @ params["out"]

    return params, apply_fn


def make_linen_model(key):
    """The method `apply` of a Linen module is a pure function already."""
    model = linen.Sequential([linen.Dense(32), linen.relu, linen.Dense(10)])
    return model.init(key, jnp.zeros((1, 64))), model.apply


def make_nnx_model(key):
    """An NNX module contains its parameters: pass the module itself, and call it in the loss."""
    rngs = nnx.Rngs(key)
    model = nnx.Sequential(nnx.Linear(64, 32, rngs=rngs), nnx.relu, nnx.Linear(32, 10, rngs=rngs))
    return model, lambda model, x: model(x)


def train_and_evaluate(params, apply_fn, *, steps: int) -> float:
    """Trains a model on the digits and returns its test accuracy."""
    digits = jd.data.digits.load()
    images = digits.train_images.reshape(-1, 64) / np.float32(16)
    examples = {"image": images, "label": digits.train_labels}
    stream = jd.data.Stream(examples, batch_size=256)

    def loss_fn(params, batch, key):
        logits = apply_fn(params, batch["image"])
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"])
        return losses.mean(), {}

    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1, momentum=0.9)), loss_fn)
    state = trainer.init(params)
    for step in range(steps):
        state, _ = trainer.step(state, stream.batch(step))

    test_images = digits.test_images.reshape(-1, 64) / 16
    predictions = apply_fn(trainer.readout(state), test_images).argmax(-1)
    return (predictions == digits.test_labels).mean()


def main(*, steps: int = 100) -> None:
    """Trains the three models and prints their accuracies."""
    models = {"plain JAX": make_jax_model, "Linen": make_linen_model, "NNX": make_nnx_model}
    for name, make_model in models.items():
        params, apply_fn = make_model(jax.random.key(0))
        accuracy = train_and_evaluate(params, apply_fn, steps=steps)
        jd.processes.print_once(f"{name:9}  test accuracy {accuracy:.3f}")


if __name__ == "__main__":
    jd.processes.initialize()  # connects the hosts of a TPU slice; does nothing on a laptop
    tyro.cli(main)
