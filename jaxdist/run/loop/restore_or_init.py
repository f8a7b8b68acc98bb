"""Restores a run's state from its newest checkpoint, or makes the initial state."""

from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple

import jax

from jaxdist.errors import Refused
from jaxdist.execution import frozen, program
from jaxdist.execution.sharding import sharded_init
from jaxdist.execution.trainer import Trainer
from jaxdist.processes.context import RunContext
from jaxdist.run import memory
from jaxdist.run.restore import role_migration
from jaxdist.run.start import Start, make_first_state
from jaxdist.storage import metric_records
from jaxdist.storage.metric_records import Sums
from jaxdist.type_aliases import Resume

Origin = Literal["init", "checkpoint", "other run"]


class InitialState(NamedTuple):
    """The state that a run begins or resumes with.

    Attributes:
      state: the state at `step`.
      step: the number of steps taken so far.
      sums: the totals so far, such as the bytes sent.
      origin: where the state comes from. A state from another run is not yet saved in this run's folder.
      extra: what its checkpoint holds besides the state.
    """

    state: Any
    step: int
    sums: Sums
    origin: Origin = "init"
    extra: Mapping[str, Any] | None = None


def restore_or_init(
    context: RunContext,
    trainer: Trainer,
    initial: Any,
    make: Callable[[Any], Any] | None,
    *,
    resume: Resume,
    start: Start | None = None,
) -> InitialState:
    """Restores the newest intact checkpoint of a run, or else makes the initial state.

    Args:
      context: has the run folder. Each damaged checkpoint is logged.
      trainer: gives the state its shardings.
      initial: the initial parameters, or the function that makes them.
      make: `make(initial)` returns the initial state, which is also the template for a restored one. None
        means `trainer.init`, which is only called if there is no checkpoint.
      resume: `"must"` rejects a folder without a checkpoint, `"never"` a folder with one. `"overwrite"`
        reads none.
      start: the training that the initial state continues; there is no `make` then.

    Raises:
      Refused: because of `resume`, or no checkpoint is intact, or the newest one holds the state of another
        step than its name says.
    """
    folder = context.folder
    state = make(initial) if make else trainer.abstract_state(initial)

    def find_reusable_arrays() -> Any:
        if not memory.has_many_bytes(state):
            return {}
        return _find_frozen_on_devices(trainer, initial)

    restored = None
    if resume != "overwrite":
        restored = role_migration.read(
            folder,
            trainer,
            state,
            heartbeat=context.heartbeat,
            resumes=True,
            held=find_reusable_arrays,
        )

    if resume == "must" and restored is None:
        raise Refused(f"--resume must: {folder} has no checkpoint; write --resume auto")
    if resume == "never" and restored is not None:
        raise Refused(
            f"--resume never: {folder} has a checkpoint of step {restored.step}; choose another folder, or "
            "write --resume overwrite"
        )

    if restored is None:
        if make is None:
            state = make_first_state(trainer, initial, start)
        if start is None:
            return InitialState(state, 0, metric_records.NOTHING)
        return InitialState(state, int(state.step), Sums(began=int(state.step)), "other run")

    step = int(restored.state.step)
    if step != restored.step:
        raise Refused(
            f"{folder}/checkpoints/{restored.step} holds the state of step {step}: expected that of step "
            f"{restored.step}; rename the folder to {step}"
        )

    for message in restored.refused:
        context.log(message)
    sums = metric_records.read_sums(restored.extra, folder, restored.step)
    return InitialState(restored.state, restored.step, sums, "checkpoint", restored.extra)


def _find_frozen_on_devices(trainer: Trainer, initial: Any) -> Any:
    """The frozen arrays of the initial parameters if they take device memory already, and else none."""
    _, arrays = sharded_init.existing_arrays(initial, trainer.spec.untrained)
    is_cpu = trainer.mesh.devices.flat[0].platform == "cpu"
    if not any(is_cpu or isinstance(x, jax.Array) for x in arrays):
        return {}
    _, frozen_arrays = frozen.split_frozen(program.put_model(trainer.spec, trainer.mesh, initial))
    return frozen_arrays
