"""Generative models of images: a diffusion model and a GAN, each from networks of any kind."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist.type_aliases import Params

STEPS = 20  # The sampling steps of a diffusion model, by Heun's method.
NUMBERS = 64  # The latent dimension of a GAN.
PENALTY = 1.0


class Generator(NamedTuple):
    """The functions of a model that generates images with values from -1 to 1.

    Attributes:
      init: `init(key)` returns the parameters that are trained.
      loss: `loss(params, images, key)` returns a number.
      generate: `generate(params, noise)` returns images of the shape of the noise.
    """

    init: Callable[[jax.Array], Params]
    loss: Callable[[Params, jax.Array, jax.Array], jax.Array]
    generate: Callable[[Params, jax.Array], jax.Array]


def diffusion(network: Any, shape: tuple[int, ...]) -> Generator:
    """A flow matching model, whose network predicts the direction from noise to an image.

    Lipman et al., Flow Matching for Generative Modeling, ICLR 2023. arXiv:2210.02747

    At time t, x is (1 - t) noise + t image, and the network learns the mean of image - noise. Times near the
    middle are drawn more often (Esser et al., arXiv:2403.03206).
    """

    def init(key: jax.Array) -> Params:
        return network.init(key, jnp.zeros((1, *shape)), jnp.zeros(1))["params"]

    def loss(params: Params, images: jax.Array, key: jax.Array) -> jax.Array:
        of_time, of_noise = jax.random.split(key)
        time = jax.nn.sigmoid(jax.random.normal(of_time, (len(images),)))
        noise = jax.random.normal(of_noise, images.shape)
        part = time[:, None, None, None]
        direction = network.apply({"params": params}, (1 - part) * noise + part * images, time)
        return jnp.mean((direction - (images - noise)) ** 2)

    def generate(params: Params, noise: jax.Array) -> jax.Array:
        def direction(x: jax.Array, time: jax.Array) -> jax.Array:
            return network.apply({"params": params}, x, jnp.full(x.shape[0], time))

        def step(x: jax.Array, time: jax.Array) -> tuple[jax.Array, None]:
            first = direction(x, time)
            second = direction(x + first / STEPS, time + 1 / STEPS)
            return x + (first + second) / (2 * STEPS), None

        times = jnp.arange(STEPS, dtype=jnp.float32) / STEPS
        return jnp.clip(jax.lax.scan(step, noise, times)[0], -1, 1)

    return Generator(init, loss, generate)


def gan(generator: Any, critic: Any, shape: tuple[int, ...]) -> Generator:
    """A relativistic GAN: the discriminator compares a real image with a generated one.

    The discriminator has a gradient penalty at both images (Huang et al., The GAN is dead; long live the
    GAN!, NeurIPS 2024. arXiv:2501.05441). Both networks learn in every step from the sum of their losses, in
    which each gets only the gradient of its own.
    """

    def init(key: jax.Array) -> Params:
        first, second = jax.random.split(key)
        return {
            "generator": generator.init(first, jnp.zeros((1, NUMBERS)))["params"],
            "critic": critic.init(second, jnp.zeros((1, *shape)))["params"],
        }

    def make(params: Params, noise: jax.Array) -> jax.Array:
        return generator.apply({"params": params["generator"]}, noise)

    def loss(params: Params, images: jax.Array, key: jax.Array) -> jax.Array:
        made = make(params, jax.random.normal(key, (len(images), NUMBERS)))
        unchanged, fixed = jax.lax.stop_gradient((params["critic"], made))

        def value(critic_params: Params, images: jax.Array) -> jax.Array:
            return critic.apply({"params": critic_params}, images)

        def steepness(images: jax.Array) -> jax.Array:
            slopes = jax.grad(lambda x: value(params["critic"], x).sum())(images)
            return jnp.mean(jnp.sum(slopes**2, axis=(1, 2, 3)))

        real, drawn = value(params["critic"], images), value(params["critic"], fixed)
        of_critic = jnp.mean(jax.nn.softplus(drawn - real))
        of_critic += PENALTY / 2 * (steepness(images) + steepness(fixed))
        of_generator = jnp.mean(jax.nn.softplus(value(unchanged, images) - value(unchanged, made)))
        return of_critic + of_generator

    def generate(params: Params, noise: jax.Array) -> jax.Array:
        # The noise of a small image has fewer values than the latent dimension.
        numbers = noise.reshape(noise.shape[0], -1)[:, :NUMBERS]
        return make(params, jnp.pad(numbers, ((0, 0), (0, NUMBERS - numbers.shape[1]))))

    return Generator(init, loss, generate)
