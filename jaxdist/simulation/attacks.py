"""Attacks for `jd.byzantine`: what Byzantine workers send in place of their gradients."""

from collections.abc import Callable
from typing import NamedTuple

import jax

from jaxdist.utils.arguments import check_number

__all__ = ["Attack", "Known", "a_little_is_enough", "gaussian", "inner_product", "sign_flip"]


class Known(NamedTuple):
    """What a Byzantine worker knows about one leaf.

    Attributes:
      gradient: its true gradient.
      key: its own random key for this leaf and step.
      honest: the mean and the standard deviation of the honest gradients, as far as the attack asks for them.
    """

    gradient: jax.Array
    key: jax.Array
    honest: tuple[jax.Array, ...]


class Attack(NamedTuple):
    """An attack of a Byzantine worker.

    Attributes:
      lie: `Known` -> the false gradient.
      moments: the length of `Known.honest`: 0, 1 or 2.
    """

    lie: Callable[[Known], jax.Array]
    moments: int = 0


def sign_flip(scale: float = 1.0) -> Attack:
    """Sends -scale times its gradient.

    Args:
      scale: with f Byzantine workers among W workers, the mean points uphill if the scale exceeds (W - f) /
        f.
    """
    check_number("scale", scale, write="jd.attacks.sign_flip(10.0)")
    return Attack(lambda known: -scale * known.gradient)


def gaussian(std: float = 1.0) -> Attack:
    """Sends Gaussian noise around zero, different for each Byzantine worker and step.

    Args:
      std: the standard deviation of each number.
    """
    check_number("std", std, write="jd.attacks.gaussian(1.0)")
    return Attack(
        lambda known: std * jax.random.normal(known.key, known.gradient.shape, known.gradient.dtype)
    )


def a_little_is_enough(z: float = 1.0) -> Attack:
    """Sends mean - z std of the honest gradients, in each coordinate: near enough to pass for one of them.

    Args:
      z: the number of standard deviations; the variance is normalized by the number of honest workers.

    References:
      Baruch et al., A Little Is Enough, NeurIPS 2019. arXiv:1902.06156
    """
    check_number("z", z, write="jd.attacks.a_little_is_enough(1.0)")
    return Attack(lambda known: known.honest[0] - z * known.honest[1], moments=2)


def inner_product(epsilon: float = 0.1) -> Attack:
    """Sends -epsilon times the mean of the honest gradients.

    Args:
      epsilon: a small value pulls medians and Krum towards zero or uphill.

    References:
      Xie et al., Fall of Empires, UAI 2019. arXiv:1903.03936
    """
    check_number("epsilon", epsilon, write="jd.attacks.inner_product(0.1)")
    return Attack(lambda known: -epsilon * known.honest[0], moments=1)
