"""Makes a run a site of `jd.Joint`, by a hook of the training loop."""

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from jaxdist.algorithms.base import State
from jaxdist.dp_sgd.budget import Budget
from jaxdist.errors import Refused
from jaxdist.execution import outer_on_host
from jaxdist.processes import first_process
from jaxdist.processes.context import RunContext
from jaxdist.run.config.config_file import Config
from jaxdist.run.experiment import Experiment
from jaxdist.run.loop import overwrite
from jaxdist.run.loop.hooks import HookResult
from jaxdist.run.loop.prepared_run import PreparedRun
from jaxdist.run.loop.preparing import EarlierRun
from jaxdist.run.sites import continued_run, input_encoding, protocol_setup, registration
from jaxdist.run.sites.local_counts import check_local_counts
from jaxdist.run.sites.shared_evaluation import SharedEvaluation, prefix_pooled
from jaxdist.run.state.saved_state import CHECKPOINTS
from jaxdist.sites import checks
from jaxdist.sites.exchange import draft_terms, earlier_training
from jaxdist.sites.exchange.site_exchange import SiteExchange, await_earlier_training, lock_site
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.sites.folder import agreement, fact_checks
from jaxdist.sites.identity import site_facts
from jaxdist.sites.protocol.config import ProtocolConfig
from jaxdist.sites.protocol.member import Outcome
from jaxdist.sites.settings import Agreed, Joint, find_earlier_folder, read_keys
from jaxdist.storage import manifest, paths, scratch
from jaxdist.storage.run_files import SITE_FILES
from jaxdist.type_aliases import PyTree, StopRequested


@contextlib.contextmanager
def open_site_hook(
    joint: Joint,
    config: Config,
    context: RunContext,
    budget: Callable[[], Budget | None],
    *,
    overwrites: bool = False,
    check_limits: Callable[[Config], None] | None = None,
) -> Iterator[SiteHook]:
    """Locks the number of this site in the shared folder, and agrees with the others on the inputs.

    `budget()` returns the privacy budget of the prepared run, if it has one. If the run `overwrites` another,
    its files wait in a temporary folder until that one is removed. `check_limits` checks the limits on
    privacy after the consortium files are compared, and before anything is written.

    Raises:
      Refused: another run has this number, the store or the key is wrong, or the inputs do not fit.
    """
    check = partial(site_facts.check_protection, joint, config.experiment.privacy, context.folder)
    first_process.on_first_process(context.heartbeat, check)
    if check_limits is not None:
        check_limits(config)

    protocol = protocol_setup.make_protocol_config(config.experiment, joint)
    choose_step = partial(
        _choose_earlier_step, joint, protocol, context.folder, overwrites=overwrites
    )
    earlier_step = first_process.on_first_process(context.heartbeat, choose_step)
    with contextlib.ExitStack() as stack:
        locked = stack.enter_context(lock_site(joint, protocol, context))
        await_earlier_training(joint, context)

        folder = context.folder
        if overwrites:
            first_process.on_first_process(context.heartbeat, partial(_check_new_training, joint))
            folder = stack.enter_context(scratch.create_folder())
        config, summaries = input_encoding.agree(joint, config, context._replace(folder=folder))

        hook = SiteHook(joint, config, locked, budget, folder, summaries)
        earlier = find_earlier_folder(joint)
        if earlier is not None and earlier_step:
            restore = partial(
                continued_run.restore_earlier_state,
                config.experiment,
                earlier,
                earlier_step,
                context,
            )
            hook.earlier_run = EarlierRun(earlier, restore)
        yield hook


def replace_draft(joint: Joint, experiment: Experiment, context: RunContext) -> None:
    """See `draft_terms.replace_draft`. It marks the site's run as overwritten, like `resume="overwrite"`."""
    if not first_process.on_first_process(context.heartbeat, partial(_has_rounds, context.folder)):
        protocol = protocol_setup.make_protocol_config(experiment, joint)
        remove_run = partial(overwrite.remove_run, context)
        draft_terms.replace_draft(joint, protocol, context, context.folder, remove_run)


def _has_rounds(folder: Path) -> bool:
    """Whether the newest checkpoint of a run has the result of a round, or does not say."""
    steps = manifest.list_saved_steps(folder / CHECKPOINTS)
    if not steps:
        return False
    extra = manifest.read_extra(folder / CHECKPOINTS / str(steps[-1]))
    return extra.get(protocol_setup.OUTER_ROUND) != [0, 0]


def describe_start(experiment: Experiment, folder: Path | None) -> str:
    """Checks `continue_from` as a training would, and names its checkpoint; empty if none is needed."""
    joint = experiment.joint
    if joint is None or joint.continue_from is None:
        return ""
    with scratch.create_folder() as empty:
        protocol = protocol_setup.make_protocol_config(experiment, joint)
        step = _choose_earlier_step(joint, protocol, folder or empty, overwrites=False)
    return f"from step {step:,} of {joint.continue_from}" if step else ""


def _choose_earlier_step(
    joint: Joint, protocol: ProtocolConfig, folder: Path, *, overwrites: bool
) -> int:
    """The step of the checkpoint in `continue_from` to start with; 0 if the run needs none."""
    if joint.continue_at is None and not overwrites and agreement.has_joined(joint.root, folder):
        fact_checks.check_first_step(joint.root, agreement.read_own_facts(folder), None)

    earlier = find_earlier_folder(joint)
    if earlier is None:
        return 0
    is_continued = joint.continue_at is not None and folder.resolve() != earlier.resolve()
    if is_continued and not overwrites and manifest.list_saved_steps(folder / CHECKPOINTS):
        return 0
    earlier_training.check_folders(joint, earlier, folder)
    return continued_run.choose_checkpoint(joint, protocol, earlier)


def _check_new_training(joint: Joint) -> None:
    shared = agreement.open_folder(joint.root, read_keys(joint))
    if agreement.has_sent(shared, joint.site):
        raise Refused(
            f"site {joint.site} has taken part in the training in {joint.root}, and a shared folder is never "
            "overwritten: to start over, give all sites a new shared folder; to resume, leave out overwrite"
        )


class SiteHook:
    """Takes the outer steps of a run together with the other sites; see `jaxdist.run.loop.hooks.Hook`.

    Attributes:
      config: the config with the encoding of the inputs on which the sites have agreed.
      earlier_run: where the first state comes from, if the run begins to continue another training.
    """

    def __init__(
        self,
        joint: Joint,
        config: Config,
        context: RunContext,
        budget: Callable[[], Budget | None],
        folder: Path,
        summaries: Agreed,
    ) -> None:
        self._summaries = summaries
        self._folder = folder  # It takes the files of this site until the run folder is ready.
        self._joint = joint
        self._context = context
        self._budget = budget

        self.config = config
        self.earlier_run: EarlierRun | None = None
        self.phase = "outer"
        self.skips_steps = True
        # Otherwise the algorithm knows neither when this site sends nor how much.
        is_regular = joint.is_lockstep and joint.compressor is None and joint.route != "exchange"
        self.bytes_metric: str | None = None if is_regular else "outer_bytes_written"

    def check(self, shapes: PyTree, *, is_new: bool) -> None:
        """Rejects a shared folder in which the other sites train another experiment."""
        registration.check(self.config.experiment, shapes, self._folder, is_new=is_new)

    def register(self, run: PreparedRun, shapes: PyTree) -> None:
        """Records the experiment in the shared folder, or compares it with the record there."""
        checks.check_common_model(self._joint, run.experiment.algorithm)
        checks.check_masks(self._joint, run.experiment.algorithm, run.state)
        check_local_counts(run)
        self._protocol = protocol_setup.make_protocol_config(
            run.experiment, self._joint, run.meter.examples
        )
        self._position = protocol_setup.read_position(run, self._protocol, self._folder)
        registration.write(
            run,
            shapes,
            self._context._replace(folder=self._folder),
            self._position,
            self._summaries,
        )

    def move_into_run_folder(self) -> None:
        """Moves what `register` has written for this site to a run folder whose old run is removed."""
        for name in SITE_FILES:
            if paths.exists(self._folder / name):
                paths.replace(self._context.folder / name, paths.read(self._folder / name))

    @contextlib.contextmanager
    def running(self, run: PreparedRun) -> Iterator[None]:
        """Connects the protocol with the shared folder and with the programs of the outer step."""
        joint = self._joint
        protocol = self._protocol
        context = self._context
        shared = site_facts.open_shared_folder(joint)
        weights = protocol_setup.find_worker_weights(run.experiment)
        if weights is not None and not protocol.weight:
            context.log(
                "each site has one vote, whatever its size, because the aggregator is robust"
            )

        self._evaluation = SharedEvaluation(run, joint, context)
        self._exchange = SiteExchange(
            joint,
            protocol,
            self._position,
            SiteWorkers.from_trainer(run.trainer),
            context,
            shared=shared,
            weights=weights,
            evaluation=self._evaluation,
            budget=self._budget(),
            earlier_residuals=find_earlier_folder(joint),
        )
        with self._exchange.running():
            yield

    def on_start(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Finishes an interrupted outer step, or catches up with the other sites."""
        return self._make_result(*self._exchange.join(state, step, stop))

    def is_due(self, step: int) -> bool:
        """Whether a message is sent or applied after this step."""
        return self._exchange.is_due(step)

    def after_step(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Exchanges updates with the other sites, and takes the outer step."""
        state = outer_on_host.move_to_devices(state)
        return self._make_result(*self._exchange.after_step(state, step, stop))

    def checkpoint_extra(self, step: int) -> dict[str, Any]:
        """The round that this site is in. Its residual is written first."""
        self._exchange.store_residual(step)
        return protocol_setup.as_extra(self._position, self._protocol)

    def _make_result(self, state: State, outcome: Outcome) -> HookResult:
        position = outcome.position
        is_new_best = position.best == outcome.step and position.best != self._position.best
        self._position = position
        is_over = position.is_stopped_early or outcome.step >= self._protocol.steps
        pooled = prefix_pooled(outcome.evaluation.metrics) if outcome.evaluation else {}
        if not (is_over or outcome.is_interrupted):
            state = outer_on_host.move_to_host(state)
        return HookResult(
            state,
            outcome.step,
            outcome.metrics,
            is_stopped=outcome.is_interrupted,
            error=outcome.error,
            error_type=outcome.error_type,
            evaluation=self._evaluation.local.pop(outcome.step, {}) | pooled,
            is_best=is_new_best,
            is_over=is_over and not outcome.is_interrupted,
        )
