"""Reads the annotations of users' functions and classes, which Python evaluates only on demand."""

import contextlib
import inspect
from annotationlib import Format, ForwardRef
from collections.abc import Callable
from functools import partial, reduce, update_wrapper
from operator import or_
from types import UnionType
from typing import Annotated, Any, TypeAliasType, get_args, get_origin, get_type_hints

from jaxdist.errors import Refused


def read_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Like `inspect.signature`, but an annotation may name a type that only the type checker imports.

    >>> def loss_fn(params, batch: Undefined): ...
    >>> [*read_signature(loss_fn).parameters]
    ['params', 'batch']
    """
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def wraps[Wrapper: Callable[..., Any]](
    function: Callable[..., Any],
) -> Callable[[Wrapper], Wrapper]:
    """Like `functools.wraps`, for a wrapper that JAX traces: JAX would evaluate the annotations."""

    def decorate(wrapper: Wrapper) -> Wrapper:
        update_wrapper(wrapper, function)
        with contextlib.suppress(ValueError):  # Some functions written in C have no signature.
            vars(wrapper)["__signature__"] = read_signature(function)
        return wrapper

    return decorate


def read_option_types(owner: Any, *, include_extras: bool = False) -> dict[str, Any]:
    """The types of the parameters of a function, or of the fields of a class, with aliases expanded.

    Args:
      include_extras: whether to keep `Annotated`.

    Raises:
      Refused: a type is not defined at run time.

    Example:
      >>> type Files = list[str]
      >>> def experiment(files: Files | None) -> Undefined: ...
      >>> read_option_types(experiment)
      {'files': list[str] | None}
    """
    if isinstance(owner, partial):
        owner = owner.func
    hints = get_type_hints(owner, include_extras=include_extras, format=Format.FORWARDREF)
    hints.pop("return", None)
    for name, hint in hints.items():
        if not _is_defined(hint):
            raise Refused(
                f"the type of the option {name} is not defined: define or import it earlier, and "
                "outside of `if TYPE_CHECKING`"
            )
    return {name: _expand_aliases(hint, include_extras) for name, hint in hints.items()}


def _is_defined(hint: Any) -> bool:
    return not isinstance(hint, ForwardRef) and all(map(_is_defined, get_args(hint)))


def _expand_aliases(hint: Any, include_extras: bool) -> Any:
    """Leaves those inside of a container, where an alias may name itself."""
    if isinstance(hint, TypeAliasType):
        return _expand_aliases(hint.__value__, include_extras)
    if get_origin(hint) is UnionType:
        return reduce(or_, (_expand_aliases(x, include_extras) for x in get_args(hint)))
    if get_origin(hint) is Annotated:
        inner, *extras = get_args(hint)
        inner = _expand_aliases(inner, include_extras)
        return Annotated[inner, *extras] if include_extras else inner
    return hint
