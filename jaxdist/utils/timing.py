"""Times programs in turn, so that whatever else the machine does affects all of them alike."""

import time
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np


def time_in_turns(programs: Mapping[str, Callable[[], Any]], rounds: int) -> dict[str, np.ndarray]:
    """The seconds that each program took in each round. An untimed round runs first, which compiles.

    Args:
      programs: each returns when its work is done: end with `jax.block_until_ready`.
      rounds: how often each program is timed. Another one begins each round.

    Example:
      >>> calls = []
      >>> seconds = time_in_turns({"a": lambda: calls.append("a"), "b": lambda: calls.append("b")}, 2)
      >>> "".join(calls), len(seconds["a"])
      ('abbaab', 2)
    """
    names = [*programs]
    seconds: dict[str, list[float]] = {name: [] for name in names}
    for number in range(rounds + 1):
        turn = number % len(names)
        for name in names[turn:] + names[:turn]:
            began = time.perf_counter()
            programs[name]()
            if number:
                seconds[name].append(time.perf_counter() - began)
    return {name: np.array(values) for name, values in seconds.items()}
