"""The algorithms of the catalogue in plain JAX on stacked arrays, as one would write them without jaxdist."""

from benchmarks.by_hand import (
    asynchronous,
    compensated,
    compressed,
    decentralized,
    local_updates,
    synchronous,
)
from benchmarks.by_hand.problem import Pair as Pair

METHODS = {
    **synchronous.METHODS,
    **local_updates.METHODS,
    **decentralized.METHODS,
    **asynchronous.METHODS,
    **compressed.METHODS,
}
# The same algorithms with jaxdist's safeguards: compensated sums, signs packed into bytes.
ALIKE = {**compensated.METHODS, "one_bit_adam": compressed.one_bit_adam_in_bytes}
# By name of the catalogue, why an algorithm has no hand-written form.
NOT_MEASURED = {
    "lbfgs": "its line search evaluates the loss as often as rounding decides",
    "asynchronous_local": "in plain JAX it would be a loop over events on the host",
}
