"""The conformance checks: each function returns its measurement, or raises `LawBroken`."""

import itertools
from collections.abc import Callable, Mapping, Sequence

import jax
import numpy as np

from jaxdist.adapter.split_model import split
from jaxdist.algorithms.base import State, bytes_sent
from jaxdist.audit.stablehlo import Collective, collectives
from jaxdist.execution.master_weights import make_masters
from jaxdist.execution.trainer import Trainer
from jaxdist.testing.report import Held, LawBroken
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils import compat
from jaxdist.utils.keys import as_numpy

LAYOUT, COMPILE, TYPES = "same answer on any layout", "one compile", "stable state"
BYTES, RESTORED = "declared bytes", "restored state continues identically"
COMMUNICATE, COUNTS = "workers communicate", "every gradient counts"


def same_on_any_layout(runs: Mapping[int, np.ndarray], *, tolerance: float) -> Held:
    """The result does not depend on the number of devices.

    Args:
      runs: the trajectory by the number of devices, `[steps, ...]`.
      tolerance: the largest absolute difference that is accepted.
    """
    (first, reference), *others = runs.items()
    worst = 0.0
    for devices, values in others:
        off = np.abs(values - reference)
        near = off <= tolerance  # false for NaN
        if not near.all():
            step = int(np.argmin(near.reshape(len(off), -1).all(1)))
            raise LawBroken(
                LAYOUT,
                f"on {devices} devices the numbers are off by {off.max():.2e} from those on {first}, first "
                f"after {step} steps; expected at most {tolerance:.0e}. The algorithm depends on the device "
                "of a worker, or update keeps state in Python: communicate only by jd.worker and jd.mix, and "
                "draw random numbers from key, folded with jd.worker.index() to differ between workers",
            )
        worst = max(worst, float(off.max()))
    return Held(LAYOUT, f"on {', '.join(map(str, runs))} devices, off by {worst:.1e} at most")


def one_compile(trainer: Trainer, *, steps: int) -> Held:
    """All steps use one compiled program."""
    if (cache_size := compat.jit_cache_size()) is None:
        return Held(COMPILE, "not checked, because this version of JAX does not tell")
    programs = cache_size(trainer.compiled)
    if programs != 1:
        raise LawBroken(
            COMPILE,
            f"{steps} steps were compiled to {programs} programs, expected 1: the layout of the state "
            "changes, or a Python number in it; keep only arrays in the state, and take the step from "
            "state.step",
        )
    return Held(COMPILE, f"{programs} program for {steps} steps")


def types_of(state: State) -> PyTree:
    """The properties of a state that may not change: shapes, dtypes and shardings."""
    return jax.tree.map(lambda x: (x.shape, str(x.dtype), x.sharding), state)


def stable_state(before: PyTree, state: State) -> Held:
    """A step does not change the structure, shapes, dtypes and shardings of the state.

    Args:
      before: `types_of` the state before the step.
      state: the state after the step.
    """
    now = types_of(state)
    if now != before:
        raise LawBroken(
            TYPES,
            f"the step changed {before} to {now}; expected the same: cast the results of update to the "
            "dtypes of the state, x.astype(old.dtype)",
        )
    return Held(TYPES, f"{len(jax.tree.leaves(state))} arrays keep shape and dtype")


def declared_bytes(
    trainer: Trainer,
    params: Params,
    batch: PyTree,
    *,
    steps: int,
    branches: Callable[[int], Sequence[str]] | None = None,
) -> Held:
    """`bytes_per_step` is the number of bytes that one worker sends in the lowered program.

    Args:
      trainer: a trainer with a device for each worker; workers on the same device would send together.
      params: the initial parameters.
      batch: leaves `[workers, ...]`.
      steps: the number of steps for which the declaration is checked.
      branches: the branch ("case 1") that each communicating conditional takes at a step, in program order.
        None: unknown; the declared bytes have to match some combination of branches.
    """
    algorithm = trainer.algorithm
    sends = collectives(trainer.lower(params, batch))
    always = sum(operation.bytes for operation in sends if not operation.branch) - _metric_bytes(
        trainer
    )
    if algorithm.bytes_per_step is None:
        return Held(BYTES, f"not declared; the program always sends {always}")
    declared = []
    masters = make_masters(trainer.spec.execution, split(params, trainer.spec.untrained))
    for step in range(steps):
        sent = bytes_sent(algorithm, masters, step, workers=trainer.workers)
        possible = _possible(sends, None if branches is None else branches(step))
        if sent not in {always + more for more in possible}:
            raise LawBroken(
                BYTES,
                f"bytes_per_step(params, {step}) is {sent}, and in the lowered program a worker sends "
                f"{' or '.join(str(always + more) for more in sorted(possible))} bytes; "
                "expected the same: declare the operands of its collectives, for example "
                "2 * size_bytes(params) for two neighbors",
            )
        declared.append(sent)
    if branches is not None:
        taken = {place for step in range(steps) for place in enumerate(branches(step))}
        sending = {
            (operation.conditional, operation.branch[0]) for operation in sends if operation.branch
        }
        if never := sorted(sending - taken):
            raise LawBroken(
                BYTES,
                f"conditional {never[0][0]} communicates in {never[0][1]}, which none of {steps} steps "
                "takes; expected every branch to be taken: write more steps",
            )
    return Held(BYTES, f"{' or '.join(map(str, sorted({*declared})))} a step, as in the program")


def _metric_bytes(trainer: Trainer) -> int:
    """The bytes sent for metrics: the mean loss and, if workers may be idle, the number of active ones."""
    if trainer.spec.execution.metrics == "workers":
        return 0
    return 4 if trainer.algorithm.active is None else 8


def _possible(sends: Sequence[Collective], taken: Sequence[str] | None) -> set[int]:
    """The possible totals of the bytes that all conditionals of a program send at a step."""
    choices: dict[int, dict[str, int]] = {}
    for operation in sends:
        if operation.conditional is not None:
            sums = choices.setdefault(operation.conditional, {})
            sums[operation.branch[0]] = sums.get(operation.branch[0], 0) + operation.bytes
    if taken is not None:
        return {sum(choices.get(place, {}).get(name, 0) for place, name in enumerate(taken))}
    # Branches that send nothing are missing in `choices`, so 0 is added.
    sizes = ({0, *sums.values()} for sums in choices.values())
    return {sum(chosen) for chosen in itertools.product(*sizes)}


def resumes_identically(
    trainer: Trainer,
    state: State,
    batches: Sequence[PyTree],
    *,
    through: Callable[[State], State],
) -> Held:
    """Training from a restored state is bitwise identical to training without interruption.

    Args:
      trainer: the trainer of the state.
      state: the state to save; it is donated.
      batches: the batches of the following steps.
      through: saves a state and returns the restored one.
    """
    again = through(state)
    for batch in batches:
        state, _ = trainer.step(state, batch)
        again, _ = trainer.step(again, batch)
    for (path, a), b in zip(
        jax.tree_util.tree_flatten_with_path(state)[0], jax.tree.leaves(again), strict=True
    ):
        if not np.array_equal(as_numpy(a), as_numpy(b), equal_nan=True):
            raise LawBroken(
                RESTORED,
                f"{len(batches)} steps after it was restored, state{jax.tree_util.keystr(path)} differs; "
                "expected identical bits: keep everything that update needs in the State, not in Python",
            )
    return Held(RESTORED, f"bit for bit after {len(batches)} steps")


def workers_communicate(points: np.ndarray, changed: np.ndarray, *, tolerance: float) -> Held:
    """The data of each worker influence the parameters of at least one other worker.

    Args:
      points: the final parameters of every worker, `[workers, numbers]`.
      changed: the same after changing the data of worker j, `[j, workers, numbers]`.
      tolerance: the largest relative difference that counts as no change.
    """
    moved = _moved(points, changed, tolerance)
    reached = (moved & ~np.eye(len(points), dtype=bool)).sum(1)
    if not reached.all():
        raise LawBroken(
            COMMUNICATE,
            f"changing the data of worker {int(np.argmin(reached))} does not change the parameters of any "
            "other worker; expected that it does: average in update (jd.worker.mean(tree), jd.mix(tree, "
            "topology, step)), or, if the algorithm communicates less often, write jd.testing.check(..., "
            "steps=) with more steps",
        )
    return Held(COMMUNICATE, f"each reaches {reached.min()} others or more")


def every_gradient_counts(readout: np.ndarray, changed: np.ndarray, *, tolerance: float) -> Held:
    """The readout depends on the data of every worker.

    Args:
      readout: the final readout, `[numbers]`.
      changed: the same after changing the data of worker j, `[j, numbers]`.
      tolerance: the largest relative difference that counts as no change.
    """
    moved = _moved(readout, changed, tolerance)
    if not moved.all():
        raise LawBroken(
            COUNTS,
            f"changing the data of worker {int(np.argmin(moved))} does not change the readout; expected that "
            f"it does, as for {moved.sum()} of {len(moved)} workers: use the grads of every worker in "
            "update, and return the jd.worker.mean of all in readout; if some workers deliver later, write "
            "jd.testing.check(..., steps=) with more steps",
        )
    return Held(COUNTS, f"all {len(moved)} move the readout")


def _moved(before: np.ndarray, after: np.ndarray, tolerance: float) -> np.ndarray:
    off = np.abs(after - before) / np.maximum(1, np.abs(before))
    return off.max(-1) > tolerance
