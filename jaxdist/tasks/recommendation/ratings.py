"""Synthetic ratings of items by users, drawn from latent factors: for recommendation without a download.

Koren, Bell and Volinsky, Matrix Factorization Techniques for Recommender Systems, Computer 42, 2009.
"""

from functools import lru_cache
from typing import NamedTuple

import numpy as np

from jaxdist.data.randomness import generator
from jaxdist.errors import Refused
from jaxdist.utils.arguments import is_count

__all__ = ["Ratings", "synthetic"]

FACTORS = 4
NOISE = 0.4  # the standard deviation of a rating that no model can predict, before it is rounded


class Ratings(NamedTuple):
    """Ratings from 1 to 5 in steps of a half; the arrays are read-only."""

    train_users: np.ndarray
    """int32 [ratings], from 0 on."""
    train_items: np.ndarray
    """int32 [ratings], from 0 on."""
    train_ratings: np.ndarray
    """float32 [ratings]."""
    test_items: np.ndarray
    """int32 [users, held_out]: other items, rated by each user."""
    test_ratings: np.ndarray
    """float32 [users, held_out]."""


@lru_cache(maxsize=4, typed=True)  # `typed` keeps True, which is not a valid seed, apart from 1.
def synthetic(
    users: int = 1000, items: int = 400, *, rated: int = 40, held_out: int = 10, seed: int = 0
) -> Ratings:
    """Draws ratings with the structure of real ones: popular items, generous users, and common tastes.

    The rating of item i by user u is 3.5 + a_u + b_i + p_u . q_i + noise, rounded to halves from 1 to 5. The
    vectors p_u and q_i have four entries. Popular items are rated more often: the item of rank r has the
    weight 1 / (r + 10). These are not the ratings of real people: use them to compare methods, not models.

    Args:
      users: the number of users.
      items: the number of items.
      rated: the number of items that each user has rated.
      held_out: how many of them are for testing.
      seed: the same seed gives the same ratings.

    Raises:
      Refused: a number is not positive, or `held_out < rated <= items` does not hold.

    Example:
      >>> made = synthetic(users=50, items=30, rated=12, held_out=2)
      >>> made.train_ratings.shape, made.test_ratings.shape
      ((500,), (50, 2))
    """
    counts = {"users": users, "items": items, "rated": rated, "held_out": held_out}
    if not all(map(is_count, counts.values())) or not held_out < rated <= items:
        raise Refused(
            f"{', '.join(f'{name}={value!r}' for name, value in counts.items())}: expected positive numbers "
            "with held_out < rated <= items; write rated=40, held_out=10"
        )
    draw = generator(seed)
    popularity = -np.log(np.arange(items) + 10.0)
    # The largest of perturbed log-weights are a draw without replacement (Gumbel top-k).
    chosen = np.argsort(-(popularity + draw.gumbel(size=(users, items))), axis=1)[:, :rated]
    chosen = draw.permuted(chosen, axis=1)
    of_users, of_items = (0.4 * draw.normal(size=count) for count in (users, items))
    tastes, traits = (0.35 * draw.normal(size=(count, FACTORS)) for count in (users, items))
    liked = np.einsum("uf,urf->ur", tastes, traits[chosen]) / 0.35
    exact = 3.5 + of_users[:, None] + of_items[chosen] + liked
    noisy = exact + NOISE * draw.normal(size=exact.shape)
    ratings = np.clip(np.round(2 * noisy) / 2, 1, 5).astype(np.float32)
    chosen = chosen.astype(np.int32)
    train = rated - held_out
    made = Ratings(
        np.repeat(np.arange(users, dtype=np.int32), train),
        chosen[:, :train].ravel(),
        ratings[:, :train].ravel(),
        chosen[:, train:],
        ratings[:, train:],
    )
    for array in made:
        array.setflags(write=False)  # all callers share the cached arrays
    return made
