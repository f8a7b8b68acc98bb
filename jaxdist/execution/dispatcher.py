"""Calls the jitted step with little work on the host, and limits the steps in flight on CPUs."""

from collections.abc import Callable
from functools import partial
from typing import Any

import jax
from jax.sharding import Mesh

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.partition import get_frozen_arrays
from jaxdist.execution import debug_nans, flat_state, frozen, outer_on_host, program
from jaxdist.execution.checks import arguments as checks
from jaxdist.execution.sharding.global_batches import enter_layout
from jaxdist.execution.sharding.placement import (
    call_from_host,
)
from jaxdist.execution.step_spec import StepSpec
from jaxdist.type_aliases import PyTree

Metrics = dict[str, Any]
Step = Callable[[State, PyTree], tuple[State, Metrics]]

# XLA on CPU aborts the process if more than 32 steps with a collective are in flight. Waiting costs host
# time, so every 8 steps the host waits for the 8 steps before those.
STEPS_BETWEEN_WAITS = 8


class StepDispatcher:
    """Starts the steps of one trainer, and keeps track of what the latest ones have returned."""

    def __init__(self, spec: StepSpec, mesh: Mesh) -> None:
        self._spec = spec
        self._mesh = mesh
        self._is_on_cpu = mesh.devices.flat[0].platform == "cpu"
        self._has_nnx_objects = False
        self._newest_field_ids: list[int] = []
        self._losses_in_flight: list[jax.Array] = []

    def is_newest(self, state: object) -> bool:
        """Whether this is what the last step returned, and was not donated since."""
        if not isinstance(state, State) or list(map(id, state)) != self._newest_field_ids:
            return False
        return not checks.is_deleted(state.step)

    def flatten(self, state: State) -> State:
        """Checks a state, and returns the form in which it goes quickly into any program."""
        flat = flat_state.flatten(state) if isinstance(state, State) else state
        if not self.is_newest(state):
            checks.check_state(flat)
        return flat

    def run(
        self,
        programs: program.Programs,
        state: State,
        batch: PyTree,
        *,
        leading: int,
        on_host: bool,
        is_newest: bool,
    ) -> tuple[State, Metrics]:
        """Starts one step, or with `leading=1` a scan of steps, on arguments that have been checked."""
        outer_arrays = []
        if self._spec.algorithm.features.is_site:
            outer_arrays = outer_on_host.list_outer_arrays(state)
        choose_program = partial(_choose_program, programs, outer_arrays)

        if debug_nans.is_requested(state):
            step = choose_program(state, leading=0)
            with enter_layout(self._spec, batch, leading=leading):
                return debug_nans.run_checked(
                    self._spec,
                    self._mesh,
                    self._keep_to_one_mesh(step),
                    state,
                    batch,
                    leading=leading,
                )

        # The search for NNX objects takes as long as a small step, and a step adds none.
        if self._has_nnx_objects or not is_newest:
            state = flat_state.flatten(state)
            self._has_nnx_objects = flat_state.is_flat(state)

        step = self._keep_to_one_mesh(choose_program(state, leading=leading))
        if on_host:
            step = partial(call_from_host, step)
        state, metrics = step(state, batch)
        if self._has_nnx_objects:
            state = flat_state.unflatten(state)

        self._newest_field_ids = list(map(id, state))
        if self._is_on_cpu and self._mesh.size > 1:
            self._wait_for_older_steps(metrics)
        return state, metrics

    def _keep_to_one_mesh(self, step: Step) -> Step:
        """Moves the step number around a program that must not name the user's explicit mesh."""
        user = self._spec.axes.user
        if user is None or user.is_inner or not user.gets_step:
            return step

        def call(state: State, batch: PyTree) -> tuple[State, Metrics]:
            state, metrics = step(user.move_step_back(state), batch)
            return user.move_step(state), metrics

        return call

    def _wait_for_older_steps(self, metrics: Metrics) -> None:
        """Records a step that was just dispatched, and waits if too many are in flight."""
        if self._spec.execution.metrics == "workers":
            metrics = metrics["workers"]
        self._losses_in_flight.append(metrics["loss"])

        if len(self._losses_in_flight) == 2 * STEPS_BETWEEN_WAITS:
            jax.block_until_ready(self._losses_in_flight[STEPS_BETWEEN_WAITS - 1])
            del self._losses_in_flight[:STEPS_BETWEEN_WAITS]


def _choose_program(
    programs: program.Programs, outer_arrays: list[jax.Array], state: State, *, leading: int
) -> Any:
    """The jitted step, or with `leading=1` the scan, which must donate neither these nor frozen arrays."""
    if outer_arrays:
        kept = [*outer_arrays, *jax.tree.leaves(get_frozen_arrays(state))]
        return partial(programs.local_steps if leading else programs.local_step, kept)
    if frozen.has_frozen_arrays(state):
        return programs.sharing_steps if leading else programs.sharing_step
    return programs.steps if leading else programs.step
