"""Calls the user's functions with what they ask for: a key, the step number, both or neither."""

from collections.abc import Callable, Mapping
from functools import partial
from inspect import Parameter
from typing import Any

import jax

from jaxdist.errors import Refused
from jaxdist.execution.loss import declared_metrics
from jaxdist.execution.metrics import Rows
from jaxdist.type_aliases import PyTree
from jaxdist.utils.annotations import read_signature
from jaxdist.utils.arguments import check_function


def call_loss(
    loss_fn: Callable[..., Any],
    model: Any,
    batch: PyTree,
    key: Any,
    step: Any,
    *,
    takes_any_aux: bool = False,
) -> Any:
    """Calls a loss of any supported form. Unless its result is invalid, this returns a loss and a dict.

    Without `takes_any_aux`, a pytree such as a dataclass is invalid, because it may be the model's new state.

    >>> call_loss(lambda w, x, step: jax.numpy.float32(w * x + step), 2, 3, key=None, step=4)
    (Array(10., dtype=float32), {})
    """
    arguments, keywords = _select_arguments(loss_fn, key, step)
    result = loss_fn(model, batch, *arguments, **keywords)
    if isinstance(result, jax.Array) or declared_metrics.is_declared(result):
        return result, {}
    if not isinstance(result, tuple) or len(result) != 2:
        return result

    loss, aux = result
    is_other_tree = takes_any_aux and not isinstance(aux, Mapping | None)
    if _is_arrays(aux) or (is_other_tree and _has_only_arrays(aux)):  # as in `return loss, logits`
        aux = {"aux": jax.tree.map(lambda x: Rows(x) if x.ndim else x, aux)}
    if not isinstance(aux, Mapping | None):
        return result
    # The order of an OrderedDict is part of the traced loss, whose digest stored runs keep.
    return loss, declared_metrics.prepare(aux if isinstance(aux, dict) else dict(aux or {}))


def _is_arrays(aux: Any) -> bool:
    """Whether a value is an array, or nested tuples and lists of them."""
    if isinstance(aux, tuple | list):
        return all(x is None or _is_arrays(x) for x in aux)
    return isinstance(aux, jax.Array)


def _has_only_arrays(aux: Any) -> bool:
    return all(isinstance(x, jax.Array) for x in jax.tree.leaves(aux))


def check_loss_signature(loss_fn: Any, *, of: str = "") -> None:
    """Rejects a value that `call_loss` cannot call; `of` says where it belongs, for the message."""
    arguments, keywords = _select_arguments(loss_fn, "key", "step")
    try:
        read_signature(loss_fn).bind("params", "batch", *arguments, **keywords)
    except TypeError, ValueError:
        check_function("loss_fn", loss_fn, "params", "batch", "key", of=of)
    _check_default_step(loss_fn)


def takes_step(loss_fn: Any) -> bool:
    """Whether a loss asks for the step number.

    >>> takes_step(lambda w, x, key, step: 0), takes_step(lambda w, x, key, step=0.1: 0)
    (True, False)
    """
    return any(map(_is_step, _list_further_parameters(loss_fn, after=2)))


def bind_step(after_update: Any, step: Any) -> Any:
    """A function of the model with the step filled in, if it asks for one."""
    names = [parameter.name for parameter in _list_further_parameters(after_update, after=1)]
    return partial(after_update, step=step) if "step" in names else after_update


def _check_default_step(loss_fn: Any) -> None:
    """Rejects a parameter `step` whose default looks like a step number, and not like a step size."""
    if isinstance(loss_fn, partial) and "step" in loss_fn.keywords:
        return
    for x in _list_further_parameters(loss_fn, after=2):
        if x.name == "step" and (x.default is None or isinstance(x.default, int)):
            raise Refused(
                f"the loss has the parameter step={x.default}, which would keep this value in every step; "
                "remove the default to get the number of steps taken so far, or keep the value with "
                f"functools.partial(loss_fn, step={x.default})"
            )


def _select_arguments(loss_fn: Any, key: Any, step: Any) -> tuple[list[Any], dict[str, Any]]:
    """The positional arguments of a loss after the model and the batch, and its keyword arguments."""
    parameters = _list_further_parameters(loss_fn, after=2)
    keywords = {"step": step} if takes_step(loss_fn) else {}
    for position, parameter in enumerate(parameters):
        if parameter.name == "step":
            continue
        if position == 0 and _is_positional_key(parameter):
            return [key], keywords
        if parameter.name in ("key", "rng") and not _has_own_key(parameter):
            return [], {**keywords, parameter.name: key}
    return [], keywords


def _is_positional_key(third: Parameter) -> bool:
    """The third parameter is the key under any name, unless it is an option such as `train=True`."""
    is_positional = third.kind not in (Parameter.KEYWORD_ONLY, Parameter.VAR_KEYWORD)
    return is_positional and not isinstance(third.default, bool | float | str)


def _has_own_key(parameter: Parameter) -> bool:
    """Whether the user has given the key already, as with `functools.partial`."""
    return parameter.default is not Parameter.empty and parameter.default is not None


def _is_step(parameter: Parameter) -> bool:
    # With a default, a loss of an earlier release may mean a step size by it.
    return parameter.name == "step" and parameter.default is Parameter.empty


def _list_further_parameters(function: Any, *, after: int) -> list[Parameter]:
    """The parameters that are still open after some positional arguments."""
    try:
        parameters = read_signature(function).parameters.values()
    except TypeError, ValueError:  # Some functions written in C have no signature.
        return [Parameter("args", Parameter.VAR_POSITIONAL)]
    single = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
    return [x for position, x in enumerate(parameters) if position >= after or x.kind not in single]
