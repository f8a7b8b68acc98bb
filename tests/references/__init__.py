"""References: every algorithm again, as a dense NumPy recursion in float64, one line for one equation.

They are the oracle that the package is held to, so they share nothing with it. A reference is called
`reference(problem, steps, x0, **arguments)` and returns a Trace; all workers start at x0, optimisers are
values of `references.inner`, a mixing matrix is a function of the step, row = receiver. Where a paper
leaves a choice, the docstring says which one was taken.
"""

import inspect

from . import asynchronous, compressed, events, gossip, local_updates, synchronous
from .inner import Inner, adagrad, adam, delayed_nesterov, momentum, sgd
from .local_updates import fedprox, scaffold
from .problem import Problem, Trace, quadratic

FAMILIES = (synchronous, local_updates, compressed, gossip, asynchronous, events)


def _is_reference(name, value, module):
    """A public function of the module whose arguments begin as those of a reference do."""
    if name.startswith("_") or getattr(value, "__module__", "") != module.__name__:
        return False
    return callable(value) and [*inspect.signature(value).parameters][:3] == [
        "problem",
        "steps",
        "x0",
    ]


REFERENCES = {
    name: value
    for module in FAMILIES
    for name, value in vars(module).items()
    if _is_reference(name, value, module)
}

__all__ = [
    "REFERENCES", "Inner", "Problem", "Trace", "adagrad", "adam", "delayed_nesterov", "fedprox",
    "momentum", "quadratic", "scaffold", "sgd",
]  # fmt: skip
