"""Differential privacy for the clients of `jd.federated`: clipped model deltas and Gaussian noise.

McMahan et al., Learning Differentially Private Recurrent Language Models, ICLR 2018. arXiv:1710.06963

The parameters that the server returns are private. The losses in the metrics, the checkpoints, and statistics
used to prepare the data are not. `configs/medicine_private.py` is an example, and computes the epsilon spent.

The other algorithms reject these optimizers. If one of your own bounds what
each client contributes, write `supports_privacy = True`, without an annotation, in the classes of its state.
"""

import secrets
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdist.algorithms.base import check_optimizer
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils import keys
from jaxdist.utils.arguments import check_period
from jaxdist.worker.precision import upcast

__all__ = ["ClippedState", "NoiseState", "clipped", "gaussian_noise"]

# Folded into the key of the noise, which then differs from all keys of a run with the same seed.
NOISE = 1710
# The fractions of a clipped model delta that are tried in half precision, in ascending order.
SHARES = (0.0, 0.25, 0.5, 0.625, 0.75, 0.875, 0.9375, 1.0)


@jax.tree_util.register_static
@dataclass(frozen=True)
class Bound:
    """What one client may contribute to a round. It is part of a state, but holds no arrays.

    Attributes:
      norm: the largest norm of a model delta.
      clients: the number of clients in the mean that the noise is calibrated for. None means there is no
        noise.
      has_secret: whether the noise comes from a secret, and not from a seed.
    """

    norm: float
    clients: int | None = None
    has_secret: bool = field(default=False, repr=False)


class ClippedState(NamedTuple):
    """The state of a clipped optimizer.

    Attributes:
      start: the parameters at the start of the round.
      inner: the state of the optimizer.
      bound: the norm, for `jd.federated`.
    """

    start: Params
    inner: PyTree
    bound: Bound | None = None


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class NoiseState:
    """The state of the noise: that of `optax.add_noise`, and what the noise is calibrated for.

    Attributes:
      count: the number of steps so far.
      rng_key: the key of the next noise.
      bound: the norm and the number of clients, for `jd.federated`.
    """

    count: jax.Array
    rng_key: jax.Array
    bound: Bound


def clipped(inner: optax.GradientTransformation, *, norm: float) -> optax.GradientTransformation:
    """A local optimizer for `jd.federated` whose model delta within a round never exceeds a norm.

    With z the parameters at the start of the round, after each step of `inner`

        x <- z + (x - z) min(1, norm / |x - z|)

    where |.| is the Euclidean norm over all parameters. A client whose model delta is not finite stays at z.
    `jd.federated` applies the same bound again, in at least float32, to what it averages. It rejects
    everything that would give a client more influence: `jd.scaffold`, `client_weights`, and workers that
    drop out (`jd.faulty`).

    Args:
      inner: the local optimizer.
      norm: the largest norm of a model delta, above zero.

    Returns:
      An optax optimizer for the argument `inner` of `jd.federated`, which resets it in every round.

    Raises:
      Refused: `inner` is not an optax optimizer, or the norm is not positive.

    Example:
      >>> optimizer = clipped(optax.sgd(1.0), norm=0.5)
      >>> x = jnp.zeros(2)
      >>> updates, state = optimizer.update(jnp.array([-3.0, -4.0]), optimizer.init(x), x)
      >>> print(updates)
      [0.3 0.4]
    """
    check_optimizer("inner", inner)
    _check_positive("norm", norm)
    extended = optax.with_extra_args_support(inner)

    def init(params: Params) -> Any:
        return ClippedState(params, inner.init(params), Bound(norm))

    def update(
        updates: PyTree, state: Any, params: Params | None = None, **extra_args: Any
    ) -> tuple[PyTree, Any]:
        u, inner_state = extended.update(updates, state.inner, params, **extra_args)
        delta = jax.tree.map(
            lambda x, u, z: upcast(x) + upcast(u) - upcast(z), params, u, state.start
        )
        delta = shortened(delta, norm)
        return _round_updates(params, state.start, delta, norm), state._replace(inner=inner_state)

    return optax.GradientTransformationExtraArgs(init, update)


def _round_updates(x: Params, z: Params, delta: PyTree, norm: float) -> PyTree:
    """The updates that take x to z + `delta`, rounded so that the model delta stays within the norm.

    In half precision neighboring numbers are so far apart that rounding may double a small model delta.
    """

    def compute_updates(share: float) -> PyTree:
        return jax.tree.map(
            lambda x, z, delta: (upcast(z) + share * delta).astype(x.dtype) - x, x, z, delta
        )

    if all(jnp.asarray(leaf).dtype == upcast(leaf).dtype for leaf in jax.tree.leaves(x)):
        return compute_updates(1.0)

    best = compute_updates(SHARES[0])
    for share in SHARES[1:]:
        u = compute_updates(share)
        rounded_delta = jax.tree.map(lambda x, u, z: upcast(x + u) - upcast(z), x, u, z)
        fits = optax.tree.norm(rounded_delta) <= norm
        best = jax.tree.map(partial(jnp.where, fits), u, best)
    return best


def shortened(moved: PyTree, norm: float) -> PyTree:
    """Clips a model delta to this norm; the result is 0 if the delta is not finite.

    >>> shortened({"w": jnp.array([3e30, 4e30])}, 0.5)["w"].round(3).tolist()
    [0.30000001192092896, 0.4000000059604645]
    >>> shortened({"w": jnp.array([jnp.nan, 1.0])}, 0.5)["w"].tolist()
    [0.0, 0.0]
    """
    leaves = jax.tree.leaves(moved)
    # Squares of large numbers would overflow.
    largest = jnp.stack([jnp.abs(x).max(initial=0).astype(float) for x in leaves]).max()
    unit = jnp.where(jnp.isfinite(largest) & (largest > 0), largest, 1)
    scaled_norm = optax.tree.norm(jax.tree.map(lambda x: x / unit.astype(x.dtype), moved))

    is_finite = jnp.isfinite(scaled_norm)  # On CPUs, `largest` may have missed a NaN.
    scale = jnp.minimum(
        1, norm / unit / jnp.where(scaled_norm > 0, scaled_norm, 1).astype(unit.dtype)
    )
    return jax.tree.map(lambda x: jnp.where(is_finite, scale.astype(x.dtype) * x, 0), moved)


def gaussian_noise(
    *, norm: float, multiplier: float, clients: int, seed: int | None = None
) -> optax.GradientTransformation:
    """Adds Gaussian noise to the mean model delta, as the first part of the server optimizer.

    The standard deviation is `multiplier` x `norm` / `clients`. The noise is drawn once, for all workers.
    `jd.federated` clips model deltas to `norm`, also those of optimizers that are not `clipped`.

    Args:
      norm: the norm given to `clipped`.
      multiplier: the noise multiplier: the ratio of the deviation to the effect that one client can have.
      clients: the number of clients in the mean: `clients_per_round`, or the number of workers. They need
        equal weights: leave out `client_weights`.
      seed: None draws a secret of 64 bits for each training, which only its state and its checkpoints hold.
        A seed makes a simulation repeatable, and voids the guarantee: whoever knows or guesses it can remove
        the noise.

    Returns:
      An optax optimizer: write `outer=optax.chain(jd.privacy.gaussian_noise(...), optax.sgd(1.0))`.

    Raises:
      Refused: a number is not positive, or the seed is out of range.

    Example:
      >>> noise = gaussian_noise(norm=0.5, multiplier=2.0, clients=10)
      >>> mean = jnp.zeros(10_000)
      >>> noisy, state = noise.update(mean, noise.init(mean))
      >>> print(f"{noisy.std():.1f}")
      0.1
    """
    _check_positive("norm", norm)
    _check_positive("multiplier", multiplier)
    clients = check_period("clients", clients)
    if seed is not None:
        seed = keys.check_seed(seed)

    deviation = multiplier * norm / clients
    key = jax.random.fold_in(keys.key(seed or 0), NOISE)
    noise = optax.add_noise(eta=deviation**2, gamma=0.0, key=key)

    def init(params: Params) -> Any:
        noise_state: Any = noise.init(params)
        state = NoiseState(noise_state.count, key, Bound(norm, clients, has_secret=seed is None))
        return replace_secret(state, lambda _: wrap_secret(draw_secret()))

    def update(updates: PyTree, state: Any, params: Params | None = None) -> tuple[PyTree, Any]:
        before = optax.AddNoiseState(state.count, state.rng_key)
        after: Any
        noisy, after = noise.update(updates, before, params)
        if seed is None:  # A state that has never got its secret must not pass for a private one.
            is_blank = ~jax.random.key_data(state.rng_key).any()
            noisy = jax.tree.map(lambda x: jnp.where(is_blank, jnp.nan, x), noisy)
        return noisy, NoiseState(after.count, after.rng_key, state.bound)

    return optax.GradientTransformation(init, update)


def draw_secret() -> list[int]:
    """The words of a new key."""
    return [secrets.randbits(32), secrets.randbits(32)]


def wrap_secret(words: list[int]) -> jax.Array:
    """The key that has these words."""
    return jax.random.wrap_key_data(jnp.array(words, jnp.uint32), impl=keys.IMPL)


def replace_secret(state: PyTree, make_key: Callable[[jax.Array], jax.Array]) -> PyTree:
    """Gives the noise that has no seed the key `make_key(old_key)`."""
    if not any(bound.has_secret for bound in bounds(state)):
        return state

    def is_noise(node: Any) -> bool:
        return isinstance(node, NoiseState)

    def replace_key(node: Any) -> Any:
        return replace(node, rng_key=make_key(node.rng_key)) if is_noise(node) else node

    return jax.tree.map(replace_key, state, is_leaf=is_noise)


def bounds(*states: PyTree) -> list[Bound]:
    """The bounds that clipped optimizers and noise have stored in optimizer states.

    >>> bounds(clipped(optax.sgd(0.1), norm=0.5).init(jnp.zeros(3)))
    [Bound(norm=0.5, clients=None)]
    """
    leaves = jax.tree.leaves(states, is_leaf=lambda x: isinstance(x, Bound))
    return [x for x in leaves if isinstance(x, Bound)]


def _check_positive(name: str, value: float) -> None:
    if not 0 < value < float("inf"):
        raise Refused(f"{name}={value!r}: expected a number above zero; write {name}=1.0")


def refuse_private(method: str, *states: PyTree) -> None:
    """Rejects clipping and noise in an algorithm that does not bound the contribution of a client."""
    if bounds(*states):
        raise Refused(
            f"jd.{method} does not bound what a client contributes to a round, as jd.privacy needs; write "
            "jd.federated(inner, outer, local_steps=...) with the same optimizers"
        )
