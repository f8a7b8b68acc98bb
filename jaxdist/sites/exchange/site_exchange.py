"""Joins the protocol, the transport and the arrays of a site, whichever loop takes its local steps."""

import contextlib
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import jax
import numpy as np

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.partitioned_algorithm import WithStatistics
from jaxdist.dp_sgd.budget import Budget
from jaxdist.errors import NoRoom, Refused
from jaxdist.processes import coordinator, folder_lock, keepalive
from jaxdist.processes.context import RunContext
from jaxdist.processes.first_process import on_first_process
from jaxdist.sites import protection
from jaxdist.sites.exchange import (
    earlier_training,
    optimizer_keys,
    outer_state_files,
    protocol_config,
    residual_files,
)
from jaxdist.sites.exchange.driver import Driver, Evaluations
from jaxdist.sites.exchange.outer_programs import OuterPrograms
from jaxdist.sites.exchange.round_timer import RoundTimer
from jaxdist.sites.exchange.site_arrays import SiteArrays
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.sites.folder import (
    agreement,
    declarations,
    presence,
    round_history,
    traffic,
    transport,
)
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.protocol import observers, requests, snapshots
from jaxdist.sites.protocol.config import Position, ProtocolConfig
from jaxdist.sites.protocol.member import Member, Outcome
from jaxdist.sites.protocol.records import EvaluationResult
from jaxdist.sites.protocol.requests import Procedure
from jaxdist.sites.settings import Joint, read_keys
from jaxdist.storage import paths
from jaxdist.type_aliases import StopRequested
from jaxdist.utils.result_warnings import route_warnings
from jaxdist.worker.shapes import size_bytes


@contextlib.contextmanager
def lock_site(joint: Joint, config: ProtocolConfig, context: RunContext) -> Iterator[RunContext]:
    """Locks the number of this site in the shared folder, and yields a context that checks this lock.

    Raises:
      Refused: another run has this number, or the store has no conditional writes.
    """
    with contextlib.ExitStack() as stack:
        try:
            folder = presence.lock_folder(joint.root, joint.site)
            lock = stack.enter_context(
                folder_lock.lock_folder(
                    folder, log=context.log, now=context.watch.now, is_shared=True
                )
            )
        except Refused as error:
            raise Refused(
                f"site {joint.site} of {joint.sites} cannot begin: {str(error).removeprefix('--workdir ')}; "
                "every site needs its own number"
            ) from None

        if coordinator.is_first():
            paths.close_to_others(joint.root, own_names=[requests.LOCKS])
        if not joint.wait_for_restart:
            store = transport.Transport(Shared(joint.root), joint.site)
            on_first_process(context.heartbeat, lambda: store.run(observers.request_join(config)))
        if joint.sites > 1:
            on_first_process(
                context.heartbeat, partial(transport.check_store, joint.root, joint.site)
            )
        yield context._replace(assert_lock_held=lock)


def await_earlier_training(joint: Joint, context: RunContext) -> None:
    """Lets all processes of a site that is new in a continued training wait for its opening."""
    if joint.continue_at is None or joint.continue_from is not None:
        return
    heartbeats = [context.heartbeat]

    def wait() -> None:
        if not agreement.read(context.folder):  # Otherwise the site has joined before.
            earlier_training.await_opening(joint, context.log, heartbeats[0])

    on_first_process(context.heartbeat, wait, heartbeats)


class SiteExchange:
    """The outer steps of a site. All its processes call each method together, inside `running`.

    Args:
      workers: the mesh, and the algorithm with its outer step.
      context: the result of `lock_site`.
      weights: the weights of this site's workers; None means equal ones.
      budget: the privacy budget, if the site has one.
      keeps_pending: whether to store the residual of each message before it is sent, as a loop needs.
      earlier_residuals: the folder with the residuals of the training that this one continues.

    Attributes:
      traffic: the bytes that all processes have moved, by kind; empty until `running` has ended.
    """

    def __init__(
        self,
        joint: Joint,
        config: ProtocolConfig,
        position: Position,
        workers: SiteWorkers,
        context: RunContext,
        *,
        shared: Shared,
        evaluation: Evaluations,
        weights: np.ndarray | None = None,
        budget: Budget | None = None,
        keeps_pending: bool = False,
        earlier_residuals: Path | None = None,
    ) -> None:
        facts = agreement.read_facts(shared.root, read_keys(joint))
        config = protocol_config.complete_config(config, joint, workers.outer_step, facts)
        self.traffic: dict[str, int] = {}
        self._config = config
        self._position = position
        self._workers = workers
        self._context = context
        self._shared = shared
        self._earlier_residuals = earlier_residuals
        self._keeps_pending = keeps_pending
        self._stop: StopRequested = lambda: False
        self._is_over = False
        self._keeps_records = shared.signer is not None and coordinator.is_first()
        self._log = route_warnings(context.log)
        if coordinator.is_first():
            protection.report_keys(shared, self._log)

        make_programs = partial(
            OuterPrograms, workers, joint.compressor, weights=weights, slices=config.slices
        )
        self._programs = make_programs()
        self._fragments = [self._programs]
        if workers.outer_step.fragments:
            self._fragments = [make_programs(fragment=p) for p in range(config.fragments)]

        self._member = Member(config, position, self._log)
        self._store = transport.Transport(shared, joint.site, context.assert_lock_held)
        reseed = partial(optimizer_keys.reseed, workers)
        self._arrays = SiteArrays(config, shared, self._programs, self._fragments, context, reseed)
        if keeps_pending:
            self._arrays.on_encode = partial(residual_files.write_pending, context)
        if budget is not None:
            epsilon = budget.seen[budget.start].planned_epsilon
            self._arrays.mailbox.guarantee = declarations.Guarantee(epsilon, budget.ledger.delta)
        self._driver = Driver(self._store, self._arrays, evaluation, context.heartbeat, budget)
        self._timer = RoundTimer(
            joint.round_seconds or 0.0, partial(on_first_process, context.heartbeat)
        )

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """When this block ends, the work in the background is done, and a finished training is tidied."""
        if coordinator.is_first():
            declarations.declare(self._shared, self._config.site, self._arrays.mailbox.guarantee)
        with self._driver.running():
            yield
            if not self._is_over:  # Whatever is under way gets a moment, and is then broken off.
                self._driver.run(self._member.finish(), lambda: True)
            elif on_first_process(self._context.heartbeat, self._has_folder):
                self._driver.run(self._member.finish(), self._stop)

        if self._keeps_records and self._has_folder():
            self._copy_records()
        self._sum_traffic()
        self._log(traffic.describe_traffic(self.traffic))

    def join(self, state: State, step: int, stop: StopRequested) -> tuple[State, Outcome]:
        """Finishes an interrupted outer step, or catches up with the other sites; donates the state."""
        if not self._config.is_lockstep:  # It may send other steps than it did before a kill.
            state = self._arrays.reseed(state)
        elif step == 0 and any(optimizer_keys.mark_keys(self._workers, state)):
            self._context.log(
                "the optimizer's noise follows from its seed; if it is to hide this site's data, use a "
                "secret seed in one training only, or jd.DPSGD"
            )

        self._arrays.state = state
        self._member = Member(self._fit_config(state), self._position, self._log)
        if self._config.has_feedback:
            self._restore_residual(step)

        state, outcome = self._run(self._member.join(step), state, step, stop)
        if self._keeps_pending:
            residual_files.read_pending(
                self._arrays,
                self._context,
                config=self._config,
                shared=self._shared,
                taken=outcome.position.taken,
            )
        return state, outcome

    def keep_progress(self) -> None:
        """See `Member.keep_progress`."""
        self._member.keep_progress()

    def leave(self) -> None:
        """Tells the other sites not to wait for this one. It needs no other process."""
        if coordinator.is_first() and self._has_folder():
            self._store.run(observers.leave(self._config))

    def is_due(self, step: int) -> bool:
        """Whether to call `after_step`; ask once after each call of the compiled step."""
        if self._config.round_seconds:
            return step == self._config.steps or self._timer.is_over(step)
        return self._config.exchanges_at(step)

    def after_step(self, state: State, step: int, stop: StopRequested) -> tuple[State, Outcome]:
        """Sends and applies what is due; donates the state."""
        return self._run(self._member.exchange(step), state, step, stop)

    def store_residual(self, step: int) -> None:
        """Writes the residual of error feedback, if there is one, for a checkpoint of this step."""
        if self._config.has_feedback:
            keep = residual_files.KEPT if self._config.saves_outer else 1
            residual_files.write(self._arrays, step, self._context, keep)
        if self._keeps_pending:
            residual_files.remove_pending(self._context, self._position.taken)

    def store_outer_state(self, keep: int) -> None:
        """Begins to write the outer state of a loop to its private folder, which keeps so many."""
        self.await_outer_state()  # The host holds only one copy at a time.
        write = outer_state_files.prepare_write(
            self._arrays,
            self._programs,
            config=self._config,
            position=self._position,
            context=self._context,
            keep=keep,
        )
        if write is not None:
            self._driver.start_unless_busy(outer_state_files.OUTER_STATES, write)

    def await_outer_state(self) -> None:
        """Returns when the outer state of `store_outer_state` is written, or raises its error."""
        self._driver.wait(outer_state_files.OUTER_STATES)

    def _restore_residual(self, step: int) -> None:
        config = self._config
        context = self._context
        own_steps = residual_files.list_steps(context.folder)
        if own_steps and not config.saves_outer:
            step = own_steps[-1]
        elif config.first_step and all(step < own_step for own_step in own_steps):
            earlier = self._earlier_residuals
            if earlier is None or not residual_files.list_steps(earlier):
                return  # This site is new, or had no error feedback.
            context = context._replace(folder=earlier)
        if step:
            residual_files.read(self._arrays, step, context, has_slices=config.slices > 0)

    def _fit_config(self, state: State) -> ProtocolConfig:
        """Completes the config with what depends on the shapes of the state."""
        config = self._config
        outer_state = jax.eval_shape(self._programs.read_agreed, state)
        messages = [programs.trace_message(state) for programs in self._fragments]
        period_bytes = sum(size_bytes(message.mean) for message in messages)
        return config._replace(
            has_statistics=config.delay > 0 and isinstance(outer_state, WithStatistics),
            snapshots=snapshots.choose_interval(config, size_bytes(outer_state), period_bytes),
        )

    def _copy_records(self) -> None:
        position = self._position
        round_history.copy_records(
            self._shared, self._context.folder, position.taken, position.version
        )

    def _sum_traffic(self) -> None:
        processes = keepalive.begin_exchange("traffic", self._context.heartbeat)
        total = Counter[str]()
        for counts in processes.collect(self._shared.traffic.get_counts()):
            total.update(counts)
        self.traffic = processes.announce(dict(total))

    def _run(
        self, procedure: Procedure[Outcome], state: State, step: int, stop: StopRequested
    ) -> tuple[State, Outcome]:
        # Otherwise the last local step would count as time of the exchange.
        self._arrays.state = jax.block_until_ready(state)
        self._arrays.step = step
        # All processes but the first get lists in place of the named tuples.
        outcome = Outcome(*self._driver.run(procedure, stop))
        if self._driver.is_stopped:  # The procedure may have been about to end.
            outcome = outcome._replace(is_interrupted=True)

        self._timer.begin(outcome.step, outcome.seconds)
        self._position = Position(*outcome.position)
        has_ended = self._position.is_stopped_early or outcome.step >= self._config.steps
        self._is_over = has_ended and not outcome.is_interrupted
        self._stop = stop
        if self._keeps_records:
            self._driver.start_unless_busy("records", self._copy_records)
        evaluation = EvaluationResult(*outcome.evaluation) if outcome.evaluation else None
        return self._arrays.state, outcome._replace(position=self._position, evaluation=evaluation)

    def _has_folder(self) -> bool:
        """The user may remove the shared folder as soon as one site has ended."""
        try:
            self._context.assert_lock_held()
        except NoRoom:
            return False
        return True
