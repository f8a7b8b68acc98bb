"""`resize`: continues a run with another number of workers."""

import warnings
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdist.adapter.split_model import merge
from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.loss_scale import Dtypes, get_dtypes, with_dtypes
from jaxdist.algorithms.features.resizing import replace_outliers
from jaxdist.errors import Refused
from jaxdist.execution import program
from jaxdist.execution.sharding.placement import put_global
from jaxdist.execution.sharding.resize_in_place import resize_on_devices, restart_params
from jaxdist.execution.sharding.state_sharding import model_axes
from jaxdist.execution.trainer import Trainer
from jaxdist.processes.global_arrays import on_host
from jaxdist.utils.any_mesh import under_any_mesh
from jaxdist.utils.keys import is_key
from jaxdist.worker.layout import LARGE_BYTES
from jaxdist.worker.shapes import size_bytes

PARAMETERS_ONLY = (
    "the algorithm does not define how to resize: parameters are kept, all other state is reset"
)


class Resized(NamedTuple):
    """A state for another number of workers.

    Attributes:
      state: the state for the trainer `after`.
      summary: one line for the user: what was kept and what was reset.
    """

    state: State
    summary: str


@under_any_mesh
def resize(state: State, before: Trainer, after: Trainer, *, donate: bool = False) -> Resized:
    """Converts a state to another number of workers of the same algorithm.

    The readout, the step and `State.shared` are unchanged. The algorithm's `Algorithm.resize` makes the new
    `State.local`. Usually every new worker starts from the mean over the old workers, of parameters and of
    all other per-worker arrays, which preserves means and sums that are zero. The mean model leaves out
    workers that have dropped out, and is a median under a robust aggregator. An algorithm without `resize`
    starts again at step 0 from its parameters.

    To change the algorithm, pass the result of `before.unpack(state)` to `after.init`.

    Args:
      state: a state of `before`. A state of W workers can be restored on any number of devices that divides
        W, also on one.
      before: the trainer that made the state.
      after: the trainer to continue with: the same algorithm, built for the new number of workers (topologies
        and clocks have a size).
      donate: whether to delete the arrays of `state`, each as soon as it is not needed any more. The peak
        memory is then not much more than the larger of the two states.

    Returns:
      A `Resized`.

    Raises:
      Refused: the state does not belong to `before`, the trainers have different algorithms, or the algorithm
        cannot be resized at this step.

    Example:
      >>> import jaxdist as jd, jax.numpy as jnp, optax
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> def ring(workers):
      ...     algorithm = jd.gossip(optax.sgd(0.1), jd.topology.ring(workers))
      ...     return jd.execute(algorithm, loss, workers=workers)
      >>> eight, six = ring(8), ring(6)
      >>> state, _ = eight.step(eight.init(jnp.zeros(())), jnp.arange(8.0))
      >>> before = eight.readout(state).item()
      >>> state, summary = jd.resize(state, eight, six)
      >>> print(f"{before:.2f} -> {six.readout(state):.2f} at step {state.step}")
      0.70 -> 0.70 at step 1
      >>> state, _ = six.step(state, jnp.arange(6.0))
    """
    other_counts = {len(x) for x in jax.tree.leaves(state.local)} - {before.workers}
    if other_counts:
        raise Refused(
            f"the state has {other_counts.pop()} workers and before has {before.workers}: expected the "
            "trainer that made the state; write jd.resize(state, before, after)"
        )

    after.spec.axes.specs = {**before.spec.axes.specs, **after.spec.axes.specs}
    # Without their dtypes, the master weights are not rounded on their way to the new workers.
    dtypes = get_dtypes(state)
    resized = _resize_state(with_dtypes(state, Dtypes()), before, after, donate=donate)
    resized = resized._replace(state=with_dtypes(resized.state, dtypes))
    if donate:
        jax.tree.map(lambda x: x.delete(), state)
    return resized


def _resize_state(state: State, before: Trainer, after: Trainer, *, donate: bool) -> Resized:
    old = before.algorithm.name
    new = after.algorithm.name
    resizing = after.algorithm.resize
    convert = partial(convert_state, before, after, _find_present_workers(before, state))
    if old == new and resizing is not None:
        new_state = resize_on_devices(state, before, after, convert, donate=donate)
        if new_state is not None:
            return Resized(new_state, resizing.summary)

    fresh = after.init(merge(restart_params(state, before, after)))
    if old != new:
        raise Refused(
            f"before runs {old} and after runs {new}: expected the same algorithm; write "
            "after.init(before.readout(state)) to keep only the parameters, or "
            "after.init(**before.unpack(state)._asdict()) to keep the optimizer's state and the step too"
        )
    if resizing is None:
        return Resized(fresh, PARAMETERS_ONLY)

    size = size_bytes((state, fresh))
    if size >= LARGE_BYTES and model_axes(after.inner_mesh):
        warnings.warn(
            f"the resize of {new} runs on the host, where every process needs {size / 1e9:.2f} GB for both "
            "states; it stays on the devices if Algorithm.resize can be traced for arrays of 1 MiB or more",
            stacklevel=4,
        )
    new_state = convert(jax.tree.map(on_host, state), jax.tree.map(on_host, fresh))
    return Resized(jax.tree.map(_put_like, new_state, fresh), resizing.summary)


def _find_present_workers(trainer: Trainer, state: State) -> np.ndarray | None:
    """Which workers are present, bool `[workers]`. None means all."""
    alive = trainer.algorithm.alive
    if alive is None:
        return None
    over_workers = program.make_worker_map(trainer.spec, trainer.inner_mesh)
    read_alive = jax.jit(over_workers(alive, (program.STATE_AXES,), None))
    return on_host(read_alive(state))


def convert_state(
    before: Trainer, after: Trainer, present: np.ndarray | None, state: State, fresh: State
) -> State:
    """Calls the algorithm's resize function; rejects a result whose arrays do not match those of `fresh`."""
    name = after.algorithm.name
    resizing = after.algorithm.resize
    assert resizing is not None

    state = replace_outliers(before.algorithm, state, present=present, workers=after.workers)
    new_state = resizing.rule(state, fresh)
    if _signature(new_state) != _signature(fresh):
        raise Refused(
            f"before and after both run {name}, but their states hold different arrays: expected the same "
            "options; write after.init(before.readout(state)) to keep only the parameters"
        )
    return new_state


def _signature(state: State) -> Any:
    return jax.tree.structure(state), [(x.shape, x.dtype) for x in jax.tree.leaves(state)]


def _put_like(array: Any, like: jax.Array) -> jax.Array:
    if is_key(like):
        return put_global(array, like.sharding)
    host = np.asarray(array)
    # Copied, never aliased: the next step donates the array.
    return jax.make_array_from_callback(host.shape, like.sharding, lambda i: np.array(host[i]))
