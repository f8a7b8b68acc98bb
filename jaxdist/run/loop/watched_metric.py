"""Follows the metric that chooses the best model: says when it improves, and lowers the rate if it stalls."""

import math
from collections.abc import Collection, Mapping
from typing import Any

import jax
import numpy as np
import optax

from jaxdist.algorithms.base import State
from jaxdist.algorithms.optax_tools.hyperparameters import (
    find_rates,
    replace_hyperparameters,
    scale_rates,
)
from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.processes.context import RunContext
from jaxdist.run.experiment import Experiment, better_of, get_best_metric
from jaxdist.run.loop.prepared_run import PreparedRun
from jaxdist.run.plateau import Plateau
from jaxdist.run.state.best_checkpoint import (
    find_current_scores,
    find_last_evaluation_change,
    read_extras,
)
from jaxdist.storage.stored_run import StoredRun

PLATEAU = "plateau"  # The key in the `extra` of a checkpoint.
LOWERED_AT = "lowered_at"  # Within it, the steps after which the rate was lowered.
SMALLEST_DELTA = 1e-30  # optax needs a positive tolerance.


class WatchedMetric:
    """The best value of a run's metric so far, and the state of its `Plateau`, alike in all processes."""

    def __init__(self, run: PreparedRun, context: RunContext) -> None:
        experiment = run.experiment
        self._experiment = experiment
        self._log = context.log
        # Sites choose their best step together.
        self._name = None if experiment.joint else get_best_metric(experiment)
        # A cost is the metric with the sign by which lower is better.
        self._sign = -1 if better_of(experiment, self._name or "") == "higher" else 1
        self._best_cost = math.inf

        changed_at = 0
        if self._name and run.first_step:
            history = self._read_best_cost(context) if coordinator.is_first() else None
            self._best_cost, changed_at = coordinator.broadcast_json("best cost", history)

        self._series = [self._name, changed_at]
        stored = run.extra.get(PLATEAU, {})
        self._plateau: dict[str, float] = stored.get("state", {})
        if self._plateau and stored["series"] != self._series:  # Its best value is not comparable.
            self._plateau = {"scale": self._plateau["scale"]}
        self._pending_factor = 1.0
        self._lowered_at: list[int] = stored.get(LOWERED_AT, [])

    def _read_best_cost(self, context: RunContext) -> list[float]:
        """The best cost that has a checkpoint, and the step since which costs are comparable."""
        stored = StoredRun.read(context.folder)
        scores = find_current_scores(stored, read_extras(context.folder), self._name or "")
        best_cost = min((self._sign * score for score in scores.values()), default=math.inf)
        return [best_cost, find_last_evaluation_change(stored)]

    def update(self, metrics: Mapping[str, float], counted: Collection[str]) -> bool:
        """Takes the evaluations of a step, and returns whether none so far was better.

        Only the metrics whose names are in `counted` use up the patience of a plateau.
        """
        if self._name is None:
            return False
        evaluation_name = self._name.partition("/")[0]
        names = [name for name in metrics if name.startswith(f"{evaluation_name}/")]
        if not names:
            return False
        if self._name not in names:
            if math.isfinite(self._best_cost):  # An earlier evaluation had it.
                return False
            raise Refused(
                f"the evaluation has no metric {self._name}, by which to choose the best model: write one of "
                f"{', '.join(names)}"
            )

        cost = coordinator.broadcast_json("cost", self._sign * metrics[self._name])
        if not math.isfinite(cost):
            cost = math.inf
        plateau = self._experiment.plateau
        if plateau is not None and self._name in counted:
            self._update_plateau(plateau, cost)

        self._best_cost = min(self._best_cost, cost)
        return math.isfinite(cost) and cost == self._best_cost

    def _update_plateau(self, settings: Plateau, cost: float) -> None:
        # Its relative tolerance would work the wrong way for a negative cost.
        transform = optax.contrib.reduce_on_plateau(
            factor=settings.factor,
            patience=settings.patience,
            rtol=0.0,
            atol=max(settings.min_delta, SMALLEST_DELTA),
            cooldown=settings.cooldown,
            min_scale=settings.min_scale,
        )
        unused = np.zeros((), np.float32)
        # Without `jit`, its conditionals run in Python, and are not compiled at each evaluation.
        with jax.disable_jit():
            state: Any = transform.init(unused)
            stored = {
                x: np.asarray(value, getattr(state, x).dtype) for x, value in self._plateau.items()
            }
            state = state._replace(**stored)
            # A resumed run may have less patience than it has used up.
            count = np.minimum(np.asarray(state.plateau_count), np.int32(settings.patience - 1))
            _, state = transform.update(
                unused, state._replace(plateau_count=count), value=np.float32(cost)
            )

        old_scale = self._plateau.get("scale", 1.0)
        values = {name: np.asarray(x).item() for name, x in state._asdict().items()}
        self._plateau = {name: x for name, x in values.items() if math.isfinite(x)}
        if old_scale:
            self._pending_factor *= values["scale"] / old_scale

    def lower_rate(self, state: State, step: int) -> State:
        """The state with a lower learning rate if the last evaluation has ended the patience."""
        factor = self._pending_factor
        self._pending_factor = 1.0
        if factor == 1:
            return state

        self._lowered_at = [*self._lowered_at, step]
        rates = scale_rates(state, factor)
        listed = ", ".join(dict.fromkeys(f"{rate:.3g}" for rate in rates.values()))
        self._log(f"step {step}: {self._name} has stalled, so the learning rate is now {listed}")
        return replace_hyperparameters(state, rates)

    def as_extra(self) -> dict[str, Any]:
        """What a checkpoint stores."""
        stored = {"series": self._series, "state": self._plateau, LOWERED_AT: self._lowered_at}
        return {PLATEAU: stored} if self._plateau else {}


def check_plateau(experiment: Experiment, state: State) -> None:
    """Rejects a `Plateau` that would find no rate to lower."""
    if experiment.plateau is not None and not find_rates(state):
        raise Refused(
            "plateau= needs a constant learning_rate in the optimizer's state; write "
            "optax.inject_hyperparams(optax.adam)(learning_rate=0.01), and add any schedule to it with "
            "optax.chain and optax.scale_by_schedule"
        )


def get_plateau_scale(extra: Mapping[str, Any]) -> float:
    """The factor by which plateaus have lowered the rate of a checkpoint."""
    return extra.get(PLATEAU, {}).get("state", {}).get("scale", 1.0)
