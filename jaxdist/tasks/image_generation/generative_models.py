"""Generative models of images: a diffusion model and a GAN, each from networks of any kind."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist.adapter.networks import Updates, add_penalty, describe_floats, make_network
from jaxdist.adapter.split_model import merge, split
from jaxdist.type_aliases import Params

STEPS = 20  # The sampling steps of a diffusion model, by Heun's method.
NUMBERS = 64  # The latent dimension of a GAN.
PENALTY = 1.0


class Generator(NamedTuple):
    """The functions of a model that generates images with values from -1 to 1.

    Attributes:
      init: `init(key)` returns the parameters that are trained.
      loss: `loss(params, images, key)` returns a number, and the new state of the network by its path.
      generate: `generate(params, noise)` returns images of the shape of the noise.
      mutable: the paths of that state.
    """

    init: Callable[[jax.Array], Params]
    loss: Callable[[Params, jax.Array, jax.Array], tuple[jax.Array, Updates]]
    generate: Callable[[Params, jax.Array], jax.Array]
    mutable: tuple[str, ...]


def diffusion(model: Any, shape: tuple[int, ...]) -> Generator:
    """A flow matching model, whose network predicts the direction from noise to an image.

    Lipman et al., Flow Matching for Generative Modeling, ICLR 2023. arXiv:2210.02747

    At time t, x is (1 - t) noise + t image, and the network learns the mean of image - noise. Times near the
    middle are drawn more often (Esser et al., arXiv:2403.03206).
    """
    network = make_network(model, [describe_floats(*shape), describe_floats()])

    def loss(params: Params, images: jax.Array, key: jax.Array) -> tuple[jax.Array, Updates]:
        of_time, of_noise = jax.random.split(key)
        time = jax.nn.sigmoid(jax.random.normal(of_time, (len(images),)))
        noise = jax.random.normal(of_noise, images.shape)
        part = time[:, None, None, None]
        mixture = (1 - part) * noise + part * images
        direction, updates = network.call_in_loss(params, key, mixture, time)
        return add_penalty(jnp.mean((direction - (images - noise)) ** 2), updates)

    def generate(params: Params, noise: jax.Array) -> jax.Array:
        def direction(x: jax.Array, time: jax.Array) -> jax.Array:
            return network.predict(params, x, jnp.full(x.shape[0], time))

        def step(x: jax.Array, time: jax.Array) -> tuple[jax.Array, None]:
            first = direction(x, time)
            second = direction(x + first / STEPS, time + 1 / STEPS)
            return x + (first + second) / (2 * STEPS), None

        times = jnp.arange(STEPS, dtype=jnp.float32) / STEPS
        return jnp.clip(jax.lax.scan(step, noise, times)[0], -1, 1)

    return Generator(network.init, loss, generate, network.mutable)


def gan(generator_model: Any, critic_model: Any, shape: tuple[int, ...]) -> Generator:
    """A relativistic GAN: the discriminator compares a real image with a generated one.

    The discriminator has a gradient penalty at both images (Huang et al., The GAN is dead; long live the
    GAN!, NeurIPS 2024. arXiv:2501.05441). Both networks learn in every step from the sum of their losses, in
    which each gets only the gradient of its own. The discriminator is always in evaluation mode, because the
    penalty is one of single images.
    """
    generator = make_network(generator_model, [describe_floats(NUMBERS)])
    critic = make_network(critic_model, [describe_floats(*shape)])

    def init(key: jax.Array) -> Params:
        first, second = jax.random.split(key)
        return {"generator": generator.init(first), "critic": critic.init(second)}

    def loss(params: Params, images: jax.Array, key: jax.Array) -> tuple[jax.Array, Updates]:
        noise = jax.random.normal(key, (len(images), NUMBERS))
        made, updates = generator.call_in_loss(params["generator"], key, noise)
        unchanged = merge(jax.lax.stop_gradient(split(params["critic"])))
        fixed = jax.lax.stop_gradient(made)
        value = critic.predict

        def steepness(images: jax.Array) -> jax.Array:
            slopes = jax.grad(lambda x: value(params["critic"], x).sum())(images)
            return jnp.mean(jnp.sum(slopes**2, axis=(1, 2, 3)))

        real, drawn = value(params["critic"], images), value(params["critic"], fixed)
        of_critic = jnp.mean(jax.nn.softplus(drawn - real))
        of_critic += PENALTY / 2 * (steepness(images) + steepness(fixed))
        of_generator = jnp.mean(jax.nn.softplus(value(unchanged, images) - value(unchanged, made)))
        of_generator, updates = add_penalty(of_generator, updates)
        if critic.penalize is not None:
            of_critic += critic.penalize(params["critic"], images).astype(of_critic.dtype)
        return of_critic + of_generator.astype(of_critic.dtype), nest_updates("generator", updates)

    def generate(params: Params, noise: jax.Array) -> jax.Array:
        # The noise of a small image has fewer values than the latent dimension.
        numbers = noise.reshape(noise.shape[0], -1)[:, :NUMBERS]
        numbers = jnp.pad(numbers, ((0, 0), (0, NUMBERS - numbers.shape[1])))
        return generator.predict(params["generator"], numbers)

    return Generator(init, loss, generate, tuple(f"generator/{x}" for x in generator.mutable))


def nest_updates(name: str, updates: Updates) -> Updates:
    """The updates of a network that is the subtree `name` of a model."""
    return {f"{name}/{path}": value for path, value in updates.items()}
