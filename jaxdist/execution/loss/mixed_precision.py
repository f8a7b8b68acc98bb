"""A compute dtype from which some arrays of the model are exempt."""

from typing import Any, NamedTuple

from jaxdist.adapter.selectors import Selector


class MixedPrecision(NamedTuple):
    """A value for `compute_dtype` that leaves some arrays of the model in their dtype.

    Attributes:
      dtype: the dtype of the other parameters, and of the examples, inside the loss.
      keep: the arrays that are not cast, such as a noise schedule; see `frozen` of `jd.execute`.

    Example:
      >>> import jax.numpy as jnp, jaxdist as jd
      >>> execution = jd.Execution(compute_dtype=jd.MixedPrecision(jnp.bfloat16, keep="**/scale"))
      >>> execution.compute_dtype.keep
      '**/scale'
    """

    dtype: Any
    keep: Selector = ()
