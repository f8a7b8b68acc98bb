"""`jd.Site`: lets a training loop of the user train one model together with other sites."""

import contextlib
import itertools
import os
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Self

import jax

from jaxdist.adapter import roles
from jaxdist.adapter.selectors import Selector
from jaxdist.adapter.split_model import (
    get_trained_part,
    make_other_views,
    make_views_with_gaps,
    split,
)
from jaxdist.adapter.structure import Flat
from jaxdist.algorithms.base import Algorithm, State
from jaxdist.algorithms.features.partition import with_frozen
from jaxdist.errors import Refused
from jaxdist.execution import outer_on_host
from jaxdist.execution.sharding.sharded_init import param_shapes
from jaxdist.processes import barriers, coordinator
from jaxdist.processes.context import RunContext
from jaxdist.processes.first_process import on_first_process, warn_in_first_process
from jaxdist.processes.lifecycle import exits
from jaxdist.sites.exchange import draft_terms, outer_state_files, protocol_config
from jaxdist.sites.exchange.driver import NoEvaluation
from jaxdist.sites.exchange.site_exchange import SiteExchange, await_earlier_training, lock_site
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.sites.folder import agreement, presence, traffic
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.folder.transport import Transport
from jaxdist.sites.identity import model_record, site_facts
from jaxdist.sites.identity.task_signature import abbreviate_meaning
from jaxdist.sites.loop import (
    checkpoint_state,
    continuation,
    input_checks,
    model_adapter,
    open_sites,
    placement,
)
from jaxdist.sites.loop.initial_model import InitialModel
from jaxdist.sites.loop.registration import LoopRecord
from jaxdist.sites.loop.schedules import shift_schedules
from jaxdist.sites.protocol import restart
from jaxdist.sites.protocol.config import Position
from jaxdist.sites.protocol.member import Outcome
from jaxdist.sites.settings import Joint, read_keys
from jaxdist.storage import paths
from jaxdist.storage.run_files import SITE_FILES
from jaxdist.type_aliases import Log, Params
from jaxdist.utils import terminal
from jaxdist.utils.arguments import check_count, check_period, log_nothing, log_of


class Site:
    """Makes the loop of an existing script a site of a cross-site training; see `jd.Joint`.

    The loop keeps its optimizer, its mesh and its checkpoints. It calls `join` once, iterates over the site
    to get its steps, and calls `sync` after each of them. The other sites may be such loops too, or runs of
    `jaxdist train`. All processes of a loop make the same calls.

    A site that has dropped out continues with the model and the step of the others, so steps may be skipped.
    The site closes itself after the last step, and at the end of the process. Use it as a context manager if
    the process outlives a loop that ends earlier. The others then continue only if `min_sites` allows that.
    After an exception or a `stop`, they wait for its restart as `jd.Joint` says.

    Args:
      joint: the shared folder, the number of this site, and how the sites exchange their updates.
      algorithm: the outer step, such as `jd.diloco` or `jd.streaming_diloco`. Its inner optimizer must be
        `optax.identity()`, because the loop takes the local steps.
      steps: the steps of the whole training, a multiple of the period.
      workdir: a private folder of this site, for the initial model and the residual of error feedback.
        With None, the former is stored in the shared folder. A site needs one for error feedback, to sign,
        and for a later `continue_from` of `jd.Joint`.
      mutable: the arrays that hold statistics instead of weights, as in `jd.execute`. The sites average
        those of a floating-point type. Flax's batch statistics need not be named. `[]` says that there are
        none, although some weights are named like them.
      frozen: the arrays that never change, as in `jd.execute`. They are compared once, and never sent.
      meaning: values that must be equal at all sites that declare them, as in `jd.tasks.Task`.
      snapshot_periods: how often the outer state is stored in the shared folder, unless rounds are timed. A
        restart replays the messages since then. If a snapshot is larger than these messages together, the
        interval is multiplied until it is not.
      log: shows a message to the user, in the first process.
      verbose: False shows no messages. A `jd.ResultWarning` is shown in any case.
      stop: returns whether the loop has to save and end, for example after SIGTERM. The first process asks it
        when it rejoins, at each exchange and while it waits. The site then closes, and the iteration ends.
      keep_outer_states: how many outer states the `workdir` keeps, from which another training can continue.
        One is written in the background every `snapshot_periods` periods, after a `stop`, and at the end.
      catch_up: whether a start at step 0 continues a training to which this site has contributed already, as
        after a kill before its first checkpoint. The site cannot see whether the loop was edited since, so
        with False such a start is rejected.
      counters: the integers of the model that count its steps, such as "**/counter" for Haiku's `BatchNorm`.
        If the site skips steps, they skip them too. A model with mutable integers has to give this, or `[]`.

    Attributes:
      step: the number of steps that the model has taken, including skipped ones.
      is_done: whether the training has reached its last step, or the sites have stopped it early.
      is_stopped: whether `stop` has closed the site. Save the model together with `state` then.
      metrics: figures of the newest exchange, such as `outer_seconds`. After the last step,
        `outer_bytes_uploaded` and `outer_bytes_downloaded` count all files since `join`.

    Raises:
      Refused: the algorithm has no outer step, or would have to change the local steps.

    Example:
      >>> import tempfile, jax.numpy as jnp, optax, jaxdist as jd
      >>> folder = tempfile.TemporaryDirectory()
      >>> algorithm = jd.diloco(optax.identity(), optax.sgd(0.5), period=2)
      >>> site = jd.Site(jd.Joint(folder.name, site=0, sites=1), algorithm, steps=4, verbose=False)
      >>> params = site.join(jnp.zeros(()))
      >>> for step in site:
      ...     params = site.sync(params + 1)
      >>> float(params)
      2.0
      >>> folder.cleanup()
    """

    def __init__(
        self,
        joint: Joint,
        algorithm: Algorithm,
        *,
        steps: int,
        workdir: str | os.PathLike[str] | None = None,
        mutable: Selector = (),
        frozen: Selector = (),
        meaning: Mapping[str, Any] | None = None,
        snapshot_periods: int = 8,
        log: Log = print,
        verbose: bool = True,
        stop: Callable[[], bool] | None = None,
        keep_outer_states: int = 2,
        catch_up: bool = False,
        counters: Selector | None = None,
    ) -> None:
        if stop is not None and not callable(stop):
            raise Refused(f"stop={stop!r}: expected a function; write stop=event.is_set")
        steps = check_count("steps", steps)
        input_checks.check_settings(joint, algorithm, steps)
        outer = algorithm.outer_step
        assert outer is not None, "it has been checked"

        self.step = 0
        self.is_done = False
        self.is_stopped = False
        self.metrics: Mapping[str, float] = {}

        self._joint = joint
        self._stop = stop
        self._catch_up = catch_up
        self._counters = counters
        self._meaning = abbreviate_meaning(meaning or {})
        self._algorithm = algorithm._replace(
            init=lambda params: outer.start(algorithm.init(params)),
            update=outer.update,
            outer_step=outer,
        )
        every = check_count("snapshot_periods", snapshot_periods) * outer.period
        config = protocol_config.make_config(joint, outer, steps=steps, save_every=every)
        self._config = config._replace(saves_outer=False)
        if config.has_feedback and workdir is None:
            raise Refused(
                "error feedback needs a private folder, or a restart would lose its residual; write "
                f'jd.Site(..., workdir="runs/site{joint.site}")'
            )
        self._untrained = roles.make_untrained(mutable, frozen, average=False)
        self._has_declared_roles = mutable != ()
        self._workdir = None if workdir is None else paths.folder(workdir)
        self._keep_outer_states = check_period("keep_outer_states", keep_outer_states, least=0)

        log = log_of(None if log is print else log, verbose=verbose)
        coordinator.check_connected("jd.Site")
        self._log: Log = terminal.outlive_reader()(log if coordinator.is_first() else log_nothing)

        self._loop_state = checkpoint_state.LoopState()
        self._stored_step = 0  # That of the newest outer state in the workdir.
        self._stack = contextlib.ExitStack()
        self._state: State | None = None  # None while the site is closed.
        self._is_checked = False
        self._has_warned_of_schedules = False

    @property
    def state(self) -> dict[str, int]:
        """Three integers to store in each checkpoint, and to give to `join` after a restart.

        They tie the checkpoint to its training and its round. Before `join`, all are 0.
        """
        return self._loop_state._replace(step=self.step)._asdict()

    def join(
        self,
        model: Any,
        opt_state: Any = None,
        *,
        step: int = 0,
        state: Mapping[str, Any] | None = None,
    ) -> Any:
        """Joins the training, and returns the model to start with, as `sync` does.

        Args:
          model: any pytree of arrays, which may be or contain modules of Flax NNX or Equinox. It is the
            initial model, which all sites must share, or else the one that the loop has restored.
          opt_state: as in `sync`.
          step: the value that `site.step` had when the restored model was saved; 0 for the initial model.
          state: the value that `site.state` had then, in place of `step`.

        Raises:
          Refused: the folder is missing, the key is wrong, another process has this site's number, the
            other sites have another model or another outer step, the checkpoint belongs to another
            training, or this site has sent updates and starts again at step 0.
        """
        if self._state is not None:
            raise Refused("this site has joined already: after a step, write site.sync(model)")
        self._loop_state = checkpoint_state.parse_state(step, state)
        self.step = self._loop_state.step
        self.is_stopped = False
        if self.step > self._config.steps:
            raise Refused(
                f"step={self.step} of steps={self._config.steps}: expected a step of this training; to begin "
                "a new one from this model, write step=0"
            )
        rounds = self._loop_state.rounds if self._loop_state.training else None
        if self.step and rounds is None and self._stop and self._config.is_streaming:
            raise Refused(
                f"step={self.step} does not tell whether stop= has interrupted the exchange of a fragment: "
                "store site.state in the checkpoint, and write site.join(..., state=...)"
            )

        input_checks.check_model(model)
        if not self._has_declared_roles:
            input_checks.check_statistics(model, self._untrained)
        self._counter_paths = input_checks.find_counters(model, self._counters, self._untrained)
        open_sites.close_predecessor(self._joint)
        with self._enter_exchange():
            model, step, is_stopping = self._resume(
                model, restart.LoopCheckpoint(self.step, rounds)
            )
        result = self._continue_at(step, model, opt_state)
        if is_stopping and self._state is not None:
            self._close_after_stop()
        return result

    def __iter__(self) -> Iterator[int]:
        """Yields `site.step` before each step, until the training is over or the site is stopped."""
        while not (self.is_done or self.is_stopped):
            self._require_state()
            step = self.step
            yield step
            if self.step == step and not self.is_done:
                raise Refused(
                    f"step {step} has ended without site.sync: write model = site.sync(model) after each step"
                )

    def sync(self, model: Any, opt_state: Any = None, *, steps: int = 1) -> Any:
        """Counts a step, and exchanges updates if that is due. Other calls do not touch the devices.

        Args:
          model: the model after the step. Its arrays are neither donated nor kept.
          opt_state: the state of an optax optimizer, or an `nnx.Optimizer`. If the site skips steps, the
            counts of its schedules skip them too. It is never sent.
          steps: the steps since the previous call, if a call of the loop takes several.

        Returns:
          The model to continue with, with the same shardings and dtypes, or `(model, opt_state)` if
          `opt_state` is given. NNX objects are also updated in place. After the last step it is the
          global model, which all sites share.

        Raises:
          Refused: the model has other arrays than in `join`, or fewer than `min_sites` sites have come.
          NotFinite: the parameters are not finite. The other sites continue.
        """
        self._require_state()
        step = self.step + check_count("steps", steps)
        if not self._is_checked:
            self._model.locate_arrays(model_adapter.flatten_model(model))
            self._is_checked = True
        missed = self._find_first_exchange(range(self.step + 1, step))
        if missed:
            raise Refused(
                f"steps={steps} after step {self.step} passes the exchange at step {missed}: expected a call "
                "of site.sync there; take fewer steps in a call"
            )

        self.step = step
        if self._exchange.is_due(step):
            flat = model_adapter.flatten_model(model)
            with self._enter_exchange():
                model, step = self._exchange_updates(model, flat)
        return self._continue_at(step, model, opt_state)

    def close(self) -> None:
        """Finishes the work in the background, and releases the number of this site."""
        self.__exit__(None, None, None)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: Any) -> None:
        try:
            if error[0] is None:
                self._leave_if_unfinished()
        finally:
            with jax.set_mesh(None):
                self._stack.__exit__(*error)

    def _abandon(self, has_failed: bool) -> None:
        """Closes the site as after an error, because the other processes may be gone."""
        try:
            if not has_failed:
                self._leave_if_unfinished()
        finally:
            self.__exit__(SystemExit, SystemExit(), None)

    def _leave_if_unfinished(self) -> None:
        if self._state is None or self.is_done or self.is_stopped:
            return
        if self._should_stop():
            self.is_stopped = True
            return
        self._exchange.leave()
        self._log(f"step {self.step}: this site leaves, and the others do not wait for it")
        warn_in_first_process(
            f"the loop has ended after {self.step:,} of {self._config.steps:,} steps, so its model is not "
            "the final one of all sites; if its data ran out, repeat them until the iteration over the site "
            "ends, or begin a new training with fewer steps"
        )

    def _should_stop(self) -> bool:
        return self._stop is not None and bool(self._stop())

    def _resume(self, model: Any, checkpoint: restart.LoopCheckpoint) -> tuple[Any, int, bool]:
        """Catches up with the shared folder.

        Returns:
          The model and the step to continue with, and whether `stop` asks to close the site there.
        """
        is_inherited = on_first_process(
            lambda: None,
            partial(continuation.check_start, self._joint, self._loop_state, self._workdir),
        )
        state, outcome = self._open(model, restart.LoopCheckpoint() if is_inherited else checkpoint)
        if outcome.is_interrupted:
            self._interrupt(outcome)
            return model, checkpoint.step, False

        is_stopping = outcome.position.taken > 0 and self._agree_to_stop()
        if self._is_over(outcome) or is_stopping:
            self._store_outer_state(outcome)
        arrays = self._conclude(state, outcome)

        if is_inherited:
            continuation.warn_of_other_step(checkpoint.step, outcome.step)
            action = restart.Action.REPLACE
        else:
            action = self._choose_action(checkpoint, outcome)
        if action is restart.Action.REPLACE:
            return self._model.write(arrays, model), outcome.step, is_stopping

        del state, arrays  # An exchange needs their memory.
        self._keep_restored_model(model, outcome)
        step = checkpoint.step
        if action is restart.Action.EXCHANGE:
            model, step = self._exchange_updates(model, model_adapter.flatten_model(model))
        return model, step, is_stopping

    def _choose_action(
        self, checkpoint: restart.LoopCheckpoint, outcome: Outcome
    ) -> restart.Action:
        """Decides what becomes of the restored model, and warns if that may surprise the user."""
        has_all_rounds = checkpoint.rounds in (None, outcome.position.taken)
        if self.is_done and checkpoint.step >= outcome.step and has_all_rounds:
            warn_in_first_process(
                f"the training in {self._config.folder} had already finished, so this start takes no step, "
                "and returns its model; to train again, start without a checkpoint, "
                f"{restart.NEW_FOLDERS_ADVICE}"
            )

        action = restart.choose_action(
            self._config, checkpoint, outcome.position, may_be_global=self._is_extended
        )
        if action is restart.Action.REPLACE:
            self._warn_of_lost_steps(checkpoint, outcome.step)
        return action

    def _keep_restored_model(self, model: Any, outcome: Outcome) -> None:
        if self.step:
            weights = self._model.read_weights(model_adapter.flatten_model(model))
            input_checks.check_finite(weights, self.step)
        self._exchange.keep_progress()
        if outcome.step:
            self._log(f"the loop keeps its own model of step {self.step}, which builds on these")

    def _warn_of_lost_steps(self, checkpoint: restart.LoopCheckpoint, new_step: int) -> None:
        if self.is_done:
            return
        if checkpoint.rounds is not None and 0 < checkpoint.step < new_step:
            warn_in_first_process(
                f"the restored weights of step {checkpoint.step:,} are replaced by the common model of step "
                f"{new_step:,}; to go back instead, give all sites continue_from= and continue_at=, with a "
                "new shared folder and workdir"
            )
        if new_step < self.step:
            warn_in_first_process(
                f"this loop goes back from step {self.step:,} to the newest round in {self._config.folder}, "
                f"at step {new_step:,}, and loses the local steps that are not in that round"
            )
        elif self._config.is_streaming and self.step:
            warn_in_first_process(
                "this loop loses the local steps that it had not sent, at most a period of them"
            )

    def _exchange_updates(self, model: Any, flat: Flat) -> tuple[Any, int]:
        """Sends and applies what is due, and returns the model and the step to continue with."""
        if not self.metrics or self.step == self._config.steps:
            input_checks.check_frozen(self._frozen, model, self._untrained)
        state = outer_on_host.move_to_devices(self._require_state())
        state = self._model.insert(self._model.read(flat), state, self.step)
        state, outcome = self._exchange.after_step(state, self.step, self._should_stop)
        if outcome.is_interrupted:
            if self._config.keeps_outer:
                self._store_outer_state(outcome)
            self._interrupt(outcome)
            return model, self.step

        if self._workdir is not None and outcome.metrics:
            self._exchange.store_residual(outcome.step)
        is_over = self._is_over(outcome)
        is_stopping = not is_over and self._agree_to_stop()
        is_snapshot_due = outer_state_files.is_due(
            self._config, self._loop_state.rounds, outcome.position.taken
        )
        if is_over or is_stopping or is_snapshot_due:
            self._store_outer_state(outcome)

        model = self._model.write(self._conclude(state, outcome), model)
        if is_stopping:
            self._interrupt(outcome)
        return model, outcome.step

    def _agree_to_stop(self) -> bool:
        return self._stop is not None and on_first_process(lambda: None, self._should_stop)

    def _is_over(self, outcome: Outcome) -> bool:
        return outcome.position.is_stopped_early or outcome.step >= self._config.steps

    def _store_outer_state(self, outcome: Outcome) -> None:
        if self._workdir is not None and self._keep_outer_states and outcome.position.taken:
            self._exchange.store_outer_state(self._keep_outer_states)
            self._stored_step = outcome.position.start

    def _interrupt(self, outcome: Outcome) -> None:
        self._exchange.await_outer_state()
        if outcome.error:
            exits.raise_in_script(outcome.error_type(outcome.error))
        self._close_after_stop()

    def _close_after_stop(self) -> None:
        self.is_stopped = True
        self._log(f"step {self.step}: this site stops, and can resume from a checkpoint")
        if self._stored_step:
            self._log(f"{self._workdir} has the outer state for continue_at={self._stored_step}")
        self.close()

    @contextlib.contextmanager
    def _enter_exchange(self) -> Iterator[None]:
        """Runs without the loop's mesh. An error closes the site, whose state has been donated."""
        with jax.set_mesh(None), jax.transfer_guard("allow"), contextlib.ExitStack() as on_error:
            on_error.push(self)
            yield
            on_error.pop_all()

    def _open(self, model: Any, checkpoint: restart.LoopCheckpoint) -> tuple[State, Outcome]:
        """Locks the number of this site, compares it with the others, and rebuilds the outer state."""
        joint = self._joint
        flat = model_adapter.flatten_model(model)
        context = RunContext(
            self._workdir or presence.lock_folder(joint.root, joint.site), self._log
        )

        if not checkpoint.step and self._workdir is not None:
            leave = partial(_leave_training, self._workdir)
            draft_terms.replace_draft(joint, self._config, context, self._workdir, leave)

        # These checks need only shapes, and write nothing.
        self._check_shared_folder(checkpoint.step)
        await_earlier_training(joint, context)
        recorded = on_first_process(
            context.heartbeat, lambda: agreement.read_facts(joint.root, read_keys(joint))
        )
        shapes = get_trained_part(param_shapes(split(model, self._untrained)))
        params = self._split(model, recorded)
        workers = placement.make_single_worker(
            self._algorithm, flat, params, self._untrained, joint.site
        )
        record = LoopRecord(
            joint, self._config, workers, shapes, self._workdir, checkpoint.step, self._meaning
        )
        abstract_state = placement.trace_state(workers, params)
        input_checks.check_local_step(workers, abstract_state)
        record.check(abstract_state)

        context = self._stack.enter_context(lock_site(joint, self._config, context))
        state, position = continuation.make_first_state(record, params)
        record.write(state, self._log)
        shared = site_facts.open_shared_folder(
            joint
        )  # Only now is the training sure to have a name.
        self._training = checkpoint_state.identify_training(shared)
        self._check_earlier_starts(shared, checkpoint)
        input_checks.report_roles(model, self._untrained, self._log)
        input_checks.warn_of_half_precision(shapes)

        # The frozen arrays have been compared, and from now on only the loop holds them.
        self._frozen = input_checks.sketch_frozen(model, self._untrained)
        state = with_frozen(state, {})
        self._model = model_adapter.ModelAdapter(workers, flat, state)
        self._initial = InitialModel(shared, joint.site, self._workdir, context)
        if position is None:  # The rounds are replayed from the initial model.
            position = Position()
            if not checkpoint.step:
                self._initial.write(self._model.read(flat))
            elif initial_arrays := self._initial.read(self._model.shapes):
                del state  # The devices may have no memory for two states.
                state = self._model.restart(initial_arrays, params)
            else:
                position = Position(is_lost=True)
        self._is_extended = position.is_lost  # The initial model is removed at the end.

        self._start_exchange(workers, position, shared, context)
        return self._exchange.join(state, position.start, self._should_stop)

    def _check_shared_folder(self, step: int) -> None:
        joint = self._joint
        barriers.check_same_step(self.step)
        on_first_process(lambda: None, partial(input_checks.check_folder, joint.root, step))
        shared = site_facts.open_shared_folder(joint)  # A wrong key is reported first.
        if shared.signer is not None and self._workdir is None:
            raise Refused(
                "a site that signs needs a private folder for the records of the rounds; write "
                f'jd.Site(..., workdir="runs/site{joint.site}")'
            )
        on_first_process(
            lambda: None, partial(site_facts.check_protection, joint, None, self._workdir)
        )
        if step:
            checkpoint_state.check_training(self._loop_state, shared)

    def _check_earlier_starts(self, shared: Shared, checkpoint: restart.LoopCheckpoint) -> None:
        """Compares this start with what earlier ones have left in the shared folder and in the workdir."""
        site = self._joint.site
        check = restart.check_checkpoint(self._config, checkpoint, may_catch_up=self._catch_up)
        on_first_process(lambda: None, partial(Transport(shared, site).run, check))
        if self._workdir is not None and (shared.signer or self._config.has_feedback):
            on_first_process(lambda: None, partial(input_checks.claim_workdir, self._workdir, site))

    def _start_exchange(
        self, workers: SiteWorkers, position: Position, shared: Shared, context: RunContext
    ) -> None:
        self._exchange = SiteExchange(
            self._joint,
            self._config,
            position,
            workers,
            context,
            shared=shared,
            evaluation=NoEvaluation(),
            keeps_pending=self._config.has_feedback and self._workdir is not None,
            earlier_residuals=continuation.find_earlier_residuals(self._joint),
        )
        self._stack.callback(self._free)
        self._stack.enter_context(self._exchange.running())
        open_sites.remember(self._joint, self._abandon)

    def _split(self, model: Any, recorded: Mapping[str, Any]) -> Params:
        """Splits a model so that its arrays have the names that a masked optimizer gave them elsewhere."""
        params = split(model, self._untrained)
        for view in itertools.chain(
            [params], make_other_views(params), make_views_with_gaps(params)
        ):
            if model_record.has_names(recorded, get_trained_part(view)):
                return view
        return params

    def _free(self) -> None:
        self._state = None
        del self._exchange
        open_sites.forget(self._joint)

    def _require_state(self) -> State:
        if self._state is not None:
            return self._state
        if self.is_done:
            raise Refused(
                f"the training has ended at step {self.step}: expected no further step; write "
                "for step in site:"
            )
        raise Refused(
            "this site has not joined, or is closed: write model = site.join(model) before the loop"
        )

    def _conclude(self, state: State, outcome: Outcome) -> model_adapter.Arrays:
        """Keeps the outer state after an exchange, and returns the arrays for the loop."""
        self._loop_state = checkpoint_state.LoopState(
            outcome.step, outcome.position.taken, self._training
        )
        self.metrics = outcome.metrics or self.metrics
        self.is_done = self._is_over(outcome)
        if self.is_done:
            exchange = self._exchange
            self.close()  # The final snapshot needs the whole state.
            self.metrics = {**self.metrics, **traffic.as_metrics(exchange.traffic)}
            self._initial.remove()
            return self._model.read_final_model(state, self._algorithm)
        arrays, self._state = self._model.extract(outer_on_host.move_to_host(state))
        return arrays

    def _find_first_exchange(self, steps: range) -> int:
        """The first of some steps at which an exchange is certain; 0 if there is none."""
        if self._joint.round_seconds:
            return self._config.steps if self._config.steps in steps else 0
        return next(filter(self._exchange.is_due, steps), 0)

    def _continue_at(self, step: int, model: Any, opt_state: Any) -> Any:
        if step != self.step:
            with jax.transfer_guard("allow"):
                opt_state, doubt = shift_schedules(opt_state, self.step, step)
                model = model_adapter.add_to_arrays(model, self._counter_paths, step - self.step)
            if doubt and not (self.is_done or self._has_warned_of_schedules):
                self._has_warned_of_schedules = True
                warn_in_first_process(
                    f"the loop continues at step {step} instead of {self.step}, but any schedules "
                    f"in its optimizer may not, because jd.Site {doubt}; compute them from site.step"
                )
            self.step = step
        return model if opt_state is None else (model, opt_state)


def _leave_training(workdir: Path) -> None:
    for name in (*SITE_FILES, input_checks.OWNER_FILE):
        paths.unlink(workdir / name, missing_ok=True)
