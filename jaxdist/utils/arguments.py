"""Checks of plain arguments: integers, numbers of steps, fractions, seeds, functions."""

import operator
from collections.abc import Callable
from typing import Any, get_args

import numpy as np

from jaxdist.errors import Refused
from jaxdist.utils.annotations import read_signature


def is_whole(value: Any) -> bool:
    """Whether a value is an integer: of Python, of NumPy, or an array of no dimensions that holds one.

    Python counts a bool as an int, but `ring(True)` is a mistake.

    >>> is_whole(8), is_whole(np.int64(-8)), is_whole(np.array(8)), is_whole(np.array([8]))
    (True, True, True, False)
    >>> is_whole(True), is_whole(np.True_), is_whole(8.0)
    (False, False, False)
    """
    try:
        operator.index(value)
    except TypeError:
        return False
    return not isinstance(value, bool)


def is_count(value: Any, *, least: int = 1) -> bool:
    """Whether a value is an integer of at least `least`; see `is_whole`. Store `int(value)`.

    >>> is_count(8), is_count(0), is_count(0, least=0), is_count(True), is_count(8.0)
    (True, False, True, False, False)
    """
    return is_whole(value) and int(value) >= least


def is_part(value: Any) -> bool:
    """Whether a value is a number in [0, 1).

    >>> is_part(0), is_part(0.5), is_part(1), is_part(True), is_part("0.5")
    (True, True, False, False, False)
    """
    return _is_number(value) and 0 <= value < 1


def is_share(value: Any) -> bool:
    """Whether a value is a number in (0, 1].

    >>> is_share(0), is_share(0.5), is_share(1), is_share(True), is_share(float("nan"))
    (False, True, True, False, False)
    """
    return _is_number(value) and 0 < value <= 1


def is_probability(value: Any) -> bool:
    """Whether a value is a number in [0, 1].

    >>> is_probability(0), is_probability(1), is_probability(1.5), is_probability(False)
    (True, True, False, False)
    """
    return _is_number(value) and 0 <= value <= 1


def _is_number(value: Any) -> bool:
    real = isinstance(value, int | float | np.integer | np.floating)
    return real and not isinstance(value, bool)


def check_count(name: str, value: Any) -> int:
    """Rejects a value that is not a positive integer; returns it as an int."""
    if not is_count(value):
        raise Refused(f"{name}={value!r} is not a positive integer; write for example {name}=2")
    return int(value)


def check_integer(
    call: str, value: Any, *, what: str = "an integer", least: int = 1, most: int | None = None
) -> int:
    """Checks that an argument of a `jd` function is an integer within bounds, and returns it as an int.

    >>> check_integer("topology.ring(8)", 0, what="a size")
    Traceback (most recent call last):
    jaxdist.Refused: jd.topology.ring needs a size that is at least 1, and was given 0; write for example ...
    """
    if is_count(value, least=least) and (most is None or value <= most):
        return int(value)
    bounds = f"at least {least}" if most is None else f"from {least} to {most}"
    raise Refused(
        f"jd.{call.split('(')[0]} needs {what} that is {bounds if is_whole(value) else 'whole'}, and was "
        f"given {value!r}; write for example jd.{call}"
    )


def check_choice(name: str, value: Any, choices: Any) -> None:
    """Rejects a value that is not among the choices of a `Literal` type."""
    if value not in get_args(choices):
        raise Refused(f"{name}={value!r} is unknown; write one of {', '.join(get_args(choices))}")


def check_seed(value: Any, *, bits: int | None = None) -> int:
    """Checks that a seed is a nonnegative integer that fits in `bits` bits, and returns it as an int.

    >>> check_seed(np.int64(2**32), bits=64)
    4294967296
    >>> check_seed(2**32, bits=32)
    Traceback (most recent call last):
    jaxdist.Refused: seed=4294967296: expected an integer from 0 to 2**32 - 1; write seed=0
    """
    if not is_whole(value) or int(value) < 0 or (bits and int(value) >= 2**bits):
        expected = f"from 0 to 2**{bits} - 1" if bits else "of at least 0"
        raise Refused(f"seed={value!r}: expected an integer {expected}; write seed=0")
    return int(value)


def check_period(name: str, value: Any, *, least: int = 1) -> int:
    """Rejects a number of steps that is not an integer of at least `least`; returns it as an int."""
    if not is_count(value, least=least):
        raise Refused(
            f"{name}={value!r} is not a number of steps; write an integer of at least {least}, "
            f"for example {name}={max(least, 8)}"
        )
    if name in ("period", "local_steps") and int(value) >= 2**31:
        raise Refused(f"{name}={value}: a step counts in int32, and the limit is {2**31 - 1:,}")
    return int(value)


def check_fraction(name: str, value: Any) -> None:
    """Rejects a value that is not a number in [0, 1)."""
    if not is_part(value):
        raise Refused(
            f"{name}={value!r}: expected a number from 0 up to, and not including, 1; write {name}=0.5"
        )


def check_number(name: str, value: Any, *, write: str, zero: bool = True, what: str = "") -> None:
    """Rejects a value that is not a finite positive number, or with `zero` a nonnegative one."""
    if not (_is_number(value) and 0 <= value < np.inf and (zero or value > 0)):
        what = what or f"a finite number {'of at least' if zero else 'above'} 0"
        raise Refused(f"{name}={value!r}: expected {what}; write {write}")


def check_learning_rate(
    value: Any, *, example: str, name: str = "learning_rate", schedule: bool = True
) -> None:
    """Rejects a learning rate that is neither a number nor, if allowed, a schedule.

    Args:
      value: the value to check; a number may also be an array of no dimensions.
      example: the call to write, for the message.
      name: the name of the argument.
      schedule: whether a function of the step is allowed.

    >>> check_learning_rate(lambda step: 0.1 / (1 + step), example="jd.dgc(0.1, ratio=0.01)")
    >>> check_learning_rate("0.1", example="jd.dgc(0.1, ratio=0.01)")
    Traceback (most recent call last):
    jaxdist.Refused: learning_rate='0.1': expected a number or a schedule; write jd.dgc(0.1, ratio=0.01)
    """
    if isinstance(value, int | float) or getattr(value, "shape", None) == ():
        return
    if schedule and callable(value):
        return
    is_rule = hasattr(value, "init") and hasattr(value, "update")
    given = f"{name} is an optax optimizer" if is_rule else f"{name}={value!r}"
    expected = "a number or a schedule" if schedule else "a number"
    raise Refused(f"{given}: expected {expected}; write {example}")


def is_train_state(value: Any) -> bool:
    """Whether a value is a `TrainState` of Flax, which bundles parameters with their optimizer."""
    return any(cls.__name__ == "TrainState" for cls in type(value).__mro__) and hasattr(value, "tx")


def check_function(name: str, function: Any, *takes: str, of: str = "") -> None:
    """Rejects a value that cannot be called with these positional arguments.

    Args:
      name: the name of the function, for the message.
      function: the value to check.
      takes: the names of the positional arguments.
      of: where the function belongs, for the message: "of the task".

    >>> check_function("loss_fn", lambda params, batch, key: 0.0, "params", "batch", "key")
    >>> check_function("loss_fn", lambda params, batch: 0.0, "params", "batch", "key")
    Traceback (most recent call last):
    jaxdist.Refused: loss_fn takes (params, batch): expected a function that is called as \
loss_fn(params, batch, key); write def loss_fn(params, batch, key)
    """
    call, whose = f"{name}({', '.join(takes)})", f"{name} {of}".rstrip()
    if not callable(function):
        raise Refused(
            f"{whose} is a {type(function).__name__}: expected a function that is called as {call}; write "
            f"def {call}"
        )
    try:
        signature = read_signature(function)
    except ValueError:
        return  # some functions written in C have no signature
    try:
        signature.bind(*takes)
    except TypeError:
        given = ", ".join(map(str, signature.parameters.values()))
        raise Refused(
            f"{whose} takes ({given}): expected a function that is called as {call}; write def {call}"
        ) from None


def log_nothing(message: str) -> None:
    """The log of `verbose=False`. A run with this log shows no progress either."""


def log_of(log: Any, *, verbose: bool = True) -> Callable[[str], Any]:
    """The function for messages, which are printed by default.

    >>> log_of("run.log")
    Traceback (most recent call last):
    jaxdist.Refused: log='run.log': expected a function; write for example log=logger.info
    """
    if not verbose:
        if log is not None:
            raise Refused(
                "verbose=False shows no messages, so log would get none: write only one of them"
            )
        return log_nothing
    if log is None:
        return print
    if not callable(log):
        raise Refused(f"log={log!r}: expected a function; write for example log=logger.info")
    return log


def suggest_multiples(name: str, value: int, divisor: int) -> str:
    """The nearest positive multiples of a divisor below and above a value, as arguments to write.

    >>> suggest_multiples("steps", 25, 10), suggest_multiples("steps", 4, 10)
    ('steps=20 or steps=30', 'steps=10 or steps=20')
    """
    lower = max(value - value % divisor, divisor)
    return f"{name}={lower} or {name}={lower + divisor}"
