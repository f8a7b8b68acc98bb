"""Checks that a user's function gives the same examples when it is called again, or in another process."""

from collections.abc import Callable
from typing import Any

from jaxdist.data.parallel.layouts import Arrays, are_close
from jaxdist.utils.result_warnings import ignore_warnings, warn

Compute = Callable[[Any], Arrays]


class FunctionChecker:
    """Compares the results of a function for a job of a few examples, and warns at most once."""

    def __init__(self, function: Compute) -> None:
        self._function = function
        self.is_repeatable: bool | None = None  # None until it has been checked.

    def check_repeatable(self, job: Any) -> None:
        """Warns if two calls in this process give different results."""
        self.is_repeatable = not self._differs_from(_compute_quietly(self._function, job), job)
        if not self.is_repeatable:
            warn(
                "the function that prepares the examples gives another result when it is called again, so a "
                "resumed run gets other examples, and only one core loads them, because other processes "
                "cannot be checked; if it has a random generator of its own, seed that for each example, "
                "as in transform.set_random_seed(int(rng.integers(2**32))) for Albumentations; if it "
                "changes an array in place, copy that first"
            )

    def differs_in_process(self, compute_in_process: Compute, job: Any) -> bool:
        """Whether another process may give other results, as it does if an imported module has been changed.

        A function that is not repeatable cannot show that it does not.
        """
        # That process goes first, because an example that crashes it would crash this one too.
        expected = _compute_quietly(compute_in_process, job)
        if expected is None:
            return False
        if self.is_repeatable is not False:
            self.check_repeatable(job)
        return not self.is_repeatable or self._differs_from(expected, job)

    def _differs_from(self, expected: Arrays | None, job: Any) -> bool:
        result = _compute_quietly(self._function, job)
        return expected is not None and result is not None and not are_close(result, expected)


def _compute_quietly(compute: Compute, job: Any) -> Arrays | None:
    """The result of a job, or None if it fails. The batch meets all errors and warnings again."""
    try:
        with ignore_warnings():
            return compute(job)
    except Exception:
        return None
