"""Makes a run a site of `jd.Joint`, by a hook of the training loop."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from jaxdist.algorithms.base import State
from jaxdist.dp_sgd.budget import Budget
from jaxdist.joint import checks
from jaxdist.joint.protocol.member import Outcome
from jaxdist.joint.settings import Joint
from jaxdist.run.config.config_file import Config
from jaxdist.run.context import RunContext
from jaxdist.run.joint import input_encoding, joint_record, site_rules
from jaxdist.run.joint.shared_evaluation import SharedEvaluation, pooled_names
from jaxdist.run.joint.site_exchange import SiteExchange, site_lock
from jaxdist.run.loop.hooks import HookResult, StopRequested
from jaxdist.run.loop.prepared_run import PreparedRun
from jaxdist.type_aliases import PyTree


@contextlib.contextmanager
def joining(
    joint: Joint, config: Config, context: RunContext, budget: Callable[[], Budget | None]
) -> Iterator["SiteHook"]:
    """Locks the number of this site in the shared folder, and agrees with the others on the inputs.

    `budget()` returns the privacy budget of the prepared run, if it has one.

    Raises:
      Refused: another run has this number, the store or the key is wrong, or the inputs do not fit.
    """
    with site_lock(joint, context) as locked:
        yield SiteHook(joint, input_encoding.agree(joint, config, context), locked, budget)


class SiteHook:
    """Takes the outer steps of a run together with the other sites; see `jaxdist.run.loop.hooks.Hook`.

    Attributes:
      config: the config with the encoding of the inputs on which the sites have agreed.
    """

    def __init__(
        self, joint: Joint, config: Config, context: RunContext, budget: Callable[[], Budget | None]
    ) -> None:
        self.config, self._joint, self._context, self._budget = config, joint, context, budget
        self.phase, self.skips_steps = "outer", True
        # Otherwise the algorithm knows neither when this site sends nor how much.
        is_regular = joint.is_lockstep and joint.compressor is None and joint.route != "exchange"
        self.bytes_metric: str | None = None if is_regular else "outer_bytes_written"

    def check(self, shapes: PyTree, *, is_new: bool) -> None:
        """Rejects a shared folder in which the other sites train another experiment."""
        joint_record.check(self.config.experiment, shapes, self._context.folder, is_new=is_new)

    def register(self, run: PreparedRun, shapes: PyTree) -> None:
        """Records the experiment in the shared folder, or compares it with the record there."""
        self._rules = site_rules.rules_of(run.experiment, self._joint, run.meter.examples)
        self._position = site_rules.position_of(run, self._rules, self._context.folder)
        joint_record.write(run, shapes, self._context, self._position)

    @contextlib.contextmanager
    def running(self, run: PreparedRun) -> Iterator[None]:
        """Connects the protocol with the shared folder and with the programs of the outer step."""
        joint, rules, context = self._joint, self._rules, self._context
        shared = joint_record.open_shared_folder(joint)
        weights = site_rules.worker_weights(run.experiment)
        if shared.key is not None:
            context.log(f"the messages in {shared.root} are sealed with the key of the sites")
        if weights is not None and not rules.weight:
            context.log(
                "each site has one vote, whatever its size, because the aggregator is robust"
            )
        for warning in checks.warnings_of(joint, run.experiment.algorithm):
            context.log(warning)
        self._evaluation = SharedEvaluation(run, joint, context)
        self._exchange = SiteExchange(
            joint,
            rules,
            self._position,
            run.trainer,
            context,
            shared=shared,
            weights=weights,
            evaluation=self._evaluation,
            budget=self._budget(),
        )
        with self._exchange.running():
            yield

    def on_start(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Finishes an interrupted outer step, or catches up with the other sites."""
        return self._result(*self._exchange.join(state, step, stop))

    def is_due(self, step: int) -> bool:
        """Whether a message is sent or applied after this step."""
        return self._exchange.is_due(step)

    def after_step(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Exchanges updates with the other sites, and takes the outer step."""
        return self._result(*self._exchange.after_step(state, step, stop))

    def checkpoint_extra(self, step: int) -> dict[str, Any]:
        """The round that this site is in. Its residual is written first."""
        self._exchange.store_residual(step)
        return site_rules.as_extra(self._position, self._rules)

    def _result(self, state: State, outcome: Outcome) -> HookResult:
        before, position = self._position, outcome.position
        self._position = position
        pooled = pooled_names(outcome.verdict.metrics) if outcome.verdict else {}
        return HookResult(
            state,
            outcome.step,
            outcome.metrics,
            is_stopped=outcome.is_interrupted,
            error=outcome.error,
            evaluation=self._evaluation.local.pop(outcome.step, {}) | pooled,
            is_best=position.best == outcome.step != before.best,
            is_over=position.is_stopped_early,
        )
