"""The options of mixed precision: a compute dtype, the arrays that are exempt from it, and a loss scale."""

from collections.abc import Callable, Sequence
from numbers import Real
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist.adapter.selectors import Selector
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.utils.annotations import wraps

INITIAL_SCALE = 2.0**15
LARGEST_SCALE = 2.0**24


class MixedPrecision(NamedTuple):
    """A value for `compute_dtype` that leaves some arrays in their dtype, or sets the loss scale of float16.

    Attributes:
      dtype: the dtype of the other parameters, and of the examples, inside the loss. None casts nothing.
      keep: the arrays of the model that are not cast, such as a noise schedule; see `frozen` of `jd.execute`.
      keep_batch: the entries of the batch that are not cast, such as the targets of a regression: a name, a
        position in a tuple, a path such as `"labels/year"`, or a list of these. A built-in task also keeps
        its targets, unless this is an empty list.
      loss_scale: the value at which the dynamic loss scale of float16 begins. None turns it off. Other dtypes
        need none. A scale depends on the data, so a training with differential privacy rejects it.

    Example:
      >>> import jax.numpy as jnp, jaxdist as jd
      >>> precision = jd.MixedPrecision(jnp.float16, keep="**/scale", keep_batch="target")
      >>> jd.Execution(compute_dtype=precision).compute_dtype.loss_scale
      32768.0
    """

    dtype: Any
    keep: Selector = ()
    keep_batch: str | int | Sequence[str | int] | None = None
    loss_scale: float | None = INITIAL_SCALE


def resolve_precision(compute_dtype: Any, loss_fn: Any = None) -> MixedPrecision:
    """The options for any value of `compute_dtype`, with the defaults for this dtype and this loss."""
    precision = compute_dtype
    if not isinstance(precision, MixedPrecision):
        precision = MixedPrecision(compute_dtype)
    if precision.dtype is None:
        return precision._replace(keep_batch=(), loss_scale=None)

    targets = getattr(loss_fn, "jaxdist_targets", ())
    names = targets if precision.keep_batch is None else precision.keep_batch
    if isinstance(names, str | int):
        names = (names,)
    if names:
        names = dict.fromkeys((*names, *targets))
    precision = precision._replace(keep_batch=tuple(names))

    if jnp.dtype(precision.dtype) != jnp.float16:
        return precision._replace(loss_scale=None)
    return precision


def get_initial_scale(compute_dtype: Any) -> float | None:
    """The value at which a loss scale begins, if the loss turns out to need one."""
    scale = compute_dtype.loss_scale if isinstance(compute_dtype, MixedPrecision) else INITIAL_SCALE
    is_number = isinstance(scale, Real) and not isinstance(scale, bool)
    if scale is not None and not (is_number and 1 <= scale <= LARGEST_SCALE):
        raise Refused(
            f"loss_scale={scale!r}: expected the initial scale, from 1 to 2**24, or None for no scaling; "
            "write loss_scale=2**15"
        )
    return scale


def mark_kept_entries(names: Any, batch: PyTree) -> list[bool]:
    """For each leaf of a batch, whether it is in one of the entries that a resolved `keep_batch` names.

    >>> mark_kept_entries([1], (0.0, {"price": 1.0, "year": 2.0}))
    [False, True, True]
    """
    leaves = jax.tree.leaves_with_path(batch)
    paths = [jax.tree_util.keystr(path, simple=True, separator="/") for path, _ in leaves]
    kept_paths = set()
    for name in names:
        matches = {path for path in paths if f"{path}/".startswith(f"{name}/")}
        if not matches:
            raise Refused(f"keep_batch={name!r} is no entry of the batch: expected one of {paths}")
        kept_paths |= matches
    return [path in kept_paths for path in paths]


def keep_targets(*names: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Decorates the loss of a built-in task, so that `compute_dtype` does not round these entries."""

    def decorate(loss_fn: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(loss_fn)
        def with_exact_targets(*arguments: Any, **keywords: Any) -> Any:
            # The outputs take the dtype of the targets.
            with jax.numpy_dtype_promotion("standard"):
                return loss_fn(*arguments, **keywords)

        vars(with_exact_targets)["jaxdist_targets"] = names
        return with_exact_targets

    return decorate
