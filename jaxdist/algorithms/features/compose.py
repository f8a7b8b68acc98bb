"""Combines an algorithm with all features of a run. `jd.execute` calls `compose` once.

A wrapper adds its own part to the state and updates it. Whatever concerns more than one feature is decided
here, on the whole state, so no wrapper has to know another:

- A worker that has dropped out keeps its state, and counts in no mean.
- The readout is built in one order: the algorithm's own readout, the aggregate of the mutable and the
  personal arrays, their EMA, and last the pruning masks. A worker's own model comes from the same parts.
- In a private run every message is rejected, except those that are known to reveal nothing.
"""

import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist import worker
from jaxdist.adapter.roles import Untrained
from jaxdist.algorithms.base import Algorithm, MeanUpdate, State
from jaxdist.algorithms.features import partition, personal, skips, sparsity, statistics
from jaxdist.algorithms.features.faulty import among_present, unless_absent
from jaxdist.algorithms.features.partitioned_algorithm import with_untrained
from jaxdist.algorithms.features.timed import timed
from jaxdist.algorithms.local_updates import privacy
from jaxdist.algorithms.local_updates.federated import FederatedShared
from jaxdist.errors import Refused
from jaxdist.simulation import faults
from jaxdist.simulation.clock import Clock
from jaxdist.simulation.network import Network
from jaxdist.type_aliases import Params

LEAK = (
    "jd.privacy lets only the clipped and noised mean of a round leave the clients, but this run also sends "
    "their values in another message, as an attack that knows the honest gradients or a wrapper that "
    "communicates does; leave that out, or jd.privacy"
)


def compose(
    algorithm: Algorithm,
    untrained: Untrained,
    *,
    clock: Clock | None = None,
    network: Network | None = None,
) -> Algorithm:
    """The algorithm that the executor runs.

    Its `init` takes the model, and `gradient_at` returns the trained arrays. `readout`, `restart_at` and
    `evaluated_at` return the split model.

    Raises:
      Refused: two of the features cannot be combined.
    """
    if clock is not None:
        algorithm = timed(algorithm, clock, network)
    layered = with_untrained(personal.with_personal(algorithm, untrained.personal), untrained)
    outer = layered.outer_step
    return layered._replace(
        init=partial(_init, algorithm, layered.init),
        update=_guarded(algorithm, layered.update),
        readout=partial(_readout, algorithm, is_deployed=True),
        restart_at=partial(_readout, algorithm, is_deployed=False),
        evaluated_at=partial(_model_of_worker, algorithm),
        outer_step=outer and outer._replace(update=_guarded(algorithm, outer.update)),
    )


def _init(algorithm: Algorithm, init: Callable[[Params], State], model: Params) -> State:
    state = init(model)
    if not privacy.bounds(state.shared, state.local):
        return state
    if personal.part_of(state) is not None:
        raise Refused(
            "personal parameters and jd.privacy cannot be combined: they would reach the readout "
            "without noise; leave out one of them"
        )
    # Built-in states without a private mean say so. An algorithm of the user may have one of its own.
    if any(hasattr(x, "rejects_privacy") for x in _innermost(state)):
        privacy.refuse_private(algorithm.name, state)
    return state


def _innermost(state: State) -> list[Any]:
    """The shared and the local state inside all wrappers."""
    parts = [state.shared, state.local]
    while any(hasattr(x, "algorithm") for x in parts):
        parts = [getattr(x, "algorithm", x) for x in parts]
    return parts


def _is_federated(state: State) -> bool:
    return isinstance(_innermost(state)[0], FederatedShared)


def _of_algorithm(state: State) -> State:
    """The state of the algorithm as the user has given it."""
    return personal.inside(partition.inner_state(state))


def _privacy_guard(state: State) -> contextlib.AbstractContextManager[None]:
    """Forbids all communication under `jd.privacy`; code whose messages are safe allows them locally."""
    is_private = _is_federated(state) and privacy.bounds(state.shared, state.local)
    return worker.forbid_messages(LEAK) if is_private else contextlib.nullcontext()


def _guarded(algorithm: Algorithm, update: Callable[..., State]) -> Callable[..., State]:
    """Wraps the composed update in the run's simulated faults and privacy guard."""
    alive = algorithm.alive
    if isinstance(update, MeanUpdate) and alive is None:
        return update  # it has no private mean

    def guarded(grads: Params, state: State, **given: Any) -> State:
        with _privacy_guard(state):
            if alive is None:
                return update(grads, state, **given)
            masks = faults.Masks(alive(_of_algorithm(state)), method=algorithm.name)
            return unless_absent(partial(update, grads, state, **given), state, masks)

    return guarded


def with_statistics(
    algorithm: Algorithm,
    old: State,
    new: State,
    updated: Mapping[int, Any],
    *,
    active: jax.Array | None,
    of_all: Collection[int] = (),
) -> State:
    """Stores the mutable arrays that the loss has updated in `new`, the state one step after `old`."""
    have_waited = skips.have_all_waited(algorithm, old, new) if updated else None
    if have_waited is not None and active is not None:
        active &= ~have_waited
        updated = {
            i: x if i in of_all else jnp.where(active, x, jnp.zeros_like(x))
            for i, x in updated.items()
        }
    made = statistics.with_updated(new, updated, algorithm.features, active=active, of_all=of_all)
    if algorithm.alive is None or not updated:
        return made
    return unless_absent(lambda: made, new, faults.Masks(algorithm.alive(old)))


@contextlib.contextmanager
def _reading(algorithm: Algorithm, state: State) -> Iterator[None]:
    """The context in which a model is read from a state."""
    alive = algorithm.alive and algorithm.alive(_of_algorithm(state))
    with _privacy_guard(state), among_present(alive):
        yield


def _readout(algorithm: Algorithm, state: State, *, is_deployed: bool) -> Params:
    """The global model: the one to deploy, or else the one from which new workers start."""
    with _reading(algorithm, state):
        if is_deployed:
            trained = _common(algorithm, state)
        else:
            trained = (algorithm.restart_at or algorithm.readout)(_of_algorithm(state))
        if personal.part_of(state) is not None:
            heads = personal.aggregate(algorithm, partition.inner_state(state), is_deployed)
            trained = personal.merge(state, heads, trained)
        # The check of the loss rejects mutable arrays that depend on the data of a private client.
        with worker.forbid_messages(""):
            mutable = statistics.aggregate(state, algorithm.features, is_deployed)
    return partition.model_of(state, trained, mutable)


def _common(algorithm: Algorithm, state: State) -> Params:
    """The deployed value of the parameters that the algorithm trains."""
    inside = _of_algorithm(state)
    params = sparsity.of_all(algorithm.readout(inside), inside)
    if algorithm.restart_at is None or not sparsity.has_other_masks(params, inside):
        return params
    return sparsity.with_zeros_of(params, algorithm.restart_at(inside))


def _model_of_worker(algorithm: Algorithm, state: State) -> Params:
    """The model of this worker, with its own mutable and personal arrays."""
    inside, has_personal = _of_algorithm(state), personal.part_of(state) is not None
    if has_personal and algorithm.bank is not None:
        # The worker's parameters are those of whichever client it runs, so all clients share the readout.
        with _reading(algorithm, state):
            trained = _common(algorithm, state)
    else:
        trained = (algorithm.evaluated_at or algorithm.gradient_at)(inside)
        trained = sparsity.of_worker(trained, inside)
        if sparsity.has_other_masks(trained, inside):
            trained = sparsity.with_zeros_of(trained, algorithm.gradient_at(inside))
    if has_personal:
        head = personal.deployed(algorithm, partition.inner_state(state))
        trained = personal.merge(state, head, trained)
    return partition.model_of(state, trained, statistics.of_worker(state))
