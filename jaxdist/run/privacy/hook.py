"""Gives a run its secret batches, and keeps its privacy budget, by a hook of the training loop."""

import contextlib
import json
import math
import threading
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

from jaxdist.algorithms.base import MeanUpdate, State
from jaxdist.dp_sgd import accounting, budget, ledger, sampling
from jaxdist.dp_sgd.ledger import Entries, Entry, Ledger, count_ledger_steps
from jaxdist.dp_sgd.libraries import jax_privacy
from jaxdist.dp_sgd.settings import DPSGD
from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.processes.context import RunContext
from jaxdist.processes.first_process import on_first_process, warn_in_first_process
from jaxdist.run.checks.privacy import check_finite, records_of
from jaxdist.run.config.config_file import Config
from jaxdist.run.experiment import Experiment
from jaxdist.run.loop import call_sizes, input_pipeline
from jaxdist.run.loop.hooks import HookResult
from jaxdist.run.loop.preparing import PreparedRun
from jaxdist.run.privacy import (
    all_sites,
    clipping_bias,
    earlier_steps,
    model_checks,
    own_limits,
    planning,
)
from jaxdist.run.restore.warm_start import InitFrom
from jaxdist.storage import paths
from jaxdist.storage.privacy_statement import ALL_SITES
from jaxdist.storage.privacy_status import PRIVACY, STATUS_FILE, describe
from jaxdist.tasks.record_losses import is_marked_as_mean
from jaxdist.type_aliases import PyTree, StopRequested
from jaxdist.worker import AXIS


@contextlib.contextmanager
def open_privacy_hook(
    settings: DPSGD, experiment: Experiment, context: RunContext, init_from: InitFrom
) -> Iterator[PrivacyHook]:
    """Locks and verifies the ledger, before anything else happens."""
    if init_from.folder:
        raise Refused(
            "differential privacy cannot be combined with --init-from, because the other run may have seen "
            "the same records; load public weights in Task.init"
        )

    jax_privacy()
    check_finite(records_of(experiment.task.stream).order)
    with contextlib.ExitStack() as stack:
        hook = PrivacyHook(settings, experiment, context)
        on_first_process(context.heartbeat, partial(hook.open_ledger, stack))
        yield hook


class PrivacyHook:
    """See `jaxdist.run.loop.hooks.Hook`. Only the first process has the file of the ledger.

    A site spends its budget when its protocol says so, and any other run at its checkpoints and callbacks.

    Attributes:
      budget: the budget, after `register`.
    """

    phase: str = "report"
    skips_steps: bool = False
    bytes_metric: str | None = None

    def __init__(self, settings: DPSGD, experiment: Experiment, context: RunContext) -> None:
        self._settings = settings
        self._experiment = experiment
        self._context = context
        self._records = records_of(experiment.task.stream)
        self._is_site = experiment.joint is not None
        self._ledger_path = earlier_steps.find_ledger_path(
            settings, experiment.joint, context.folder
        )
        self._ledger_file: ledger.LedgerFile | None = None
        self._on_first_process = partial(on_first_process, context.heartbeat)
        self._status: dict[str, Any] = {}
        self._status_lock = threading.Lock()  # A site spends in another thread.
        self._has_warned_of_shortfall = False

    def open_ledger(self, stack: contextlib.ExitStack) -> None:
        """Holds the ledger until the stack is closed."""
        if self._ledger_path is not None:
            self._ledger_file = stack.enter_context(ledger.lock_ledger(self._ledger_path))

    def check_limits(self, config: Config) -> None:
        """Rejects a site that has been stricter than its consortium file, and now lacks that flag."""
        stored = self._ledger_file.ledger if self._ledger_file else None
        self._on_first_process(partial(own_limits.check_site, config, self._context.folder, stored))

    def check(self, shapes: PyTree, *, is_new: bool) -> None:
        """Rejects an optimizer that reads the loss."""
        model_checks.check_optimizer(self._experiment.algorithm, shapes)

    def register(self, run: PreparedRun, shapes: PyTree) -> None:
        """Calibrates the noise; rejects a state, a loss or a ledger with which the guarantee would fail."""
        if run.origin != "init" and PRIVACY not in run.extra:
            raise Refused(
                f"the run in {self._context.folder} has taken steps without differential privacy: choose "
                "another folder"
            )
        if run.is_complete:
            return

        self._config = run.config
        self._terms = planning.inherit_terms(run.config, run.extra)
        self._trainer = run.trainer
        earlier_summary = run.extra.get(PRIVACY, {}).get(ALL_SITES)
        if earlier_summary:
            is_continued = run.origin == "other run"
            self._terms[ALL_SITES] = all_sites.inherit_summary(
                earlier_summary, is_continued=is_continued
            )

        task = self._experiment.task
        self._has_intercept = False
        if task.intercept:
            self._has_intercept = clipping_bias.check_intercept(
                shapes, task.intercept, self._context.log
            )
        if run.origin == "init" and not is_marked_as_mean(task.loss_fn):
            model_checks.check_examples_are_separate(run.trainer, run.state, self._records)

        self._steps_per_call = run.cadence.steps_per_call
        ledger_json, seen_json, start, steps_left = self._on_first_process(partial(self._plan, run))
        seen = {name: Entry(*fields) for name, fields in seen_json.items()}
        self.budget = budget.Budget(
            Ledger.from_json(ledger_json), seen, start, steps_left, self._write_ledger
        )
        self._entry = seen[start]

    def _plan(self, run: PreparedRun) -> list[Any]:
        """The first four fields of the `Budget`, as JSON for the other processes."""
        stored = self._ledger_file.ledger if self._ledger_file else None
        training, spent, seen = earlier_steps.merge_run(run, self._ledger_path, stored)
        step = run.first_step
        joint = self._experiment.joint
        if joint is not None and joint.continue_at is not None:
            # A new site takes over the model of that step, so the earlier steps cost it nothing.
            step = max(step, joint.continue_at)
        start = planning.Start(training, spent, seen, step, self._ledger_path)
        entry, steps_left = planning.plan_start(run.config, start)

        name = planning.name_start(self._experiment)
        return [spent.to_json(), {**seen, name: entry}, name, steps_left]

    @contextlib.contextmanager
    def running(self, run: PreparedRun) -> Iterator[None]:
        """Says what the run spends."""
        log = self._context.log
        summary = (
            f"differential privacy: {sampling.count_records(self._records.order):,} records, sampling "
            f"rate {self._entry.sampling_rate:.4g}, noise multiplier {self._entry.noise_multiplier:.4g}"
        )
        if self._ledger_path:
            summary += f", ledger {self._ledger_path}"
        log(summary)
        for line in planning.describe_repeated_noise(self._experiment):
            log(line)

        self._on_first_process(lambda: self._write_ledger(self.budget.ledger))
        self._note_other_sites()
        if self._status.get("ledger_epsilon") or self._status.get("epsilon"):
            log(
                f"{describe(self._status)}; the rest covers {max(self.budget.steps_left, 0):,} steps"
            )

        try:
            yield
        finally:
            if self._status:
                log(describe(self._status))

    @contextlib.contextmanager
    def batches_of_run(
        self, run: PreparedRun, **options: Any
    ) -> Iterator[Callable[[int], Iterator[Any]]]:
        """`input_pipeline.batches_of_run` with a new secret, which stays in the memory of the processes."""

        def count_steps_from(step: int) -> Iterator[tuple[range, Any]]:
            for steps, batch in batches_from(step):
                self.budget.take(len(steps))
                yield steps, batch

        update = run.trainer.algorithm.update
        is_exact_mean = isinstance(update, MeanUpdate) and update.dtype is None
        secret_hex = coordinator.broadcast_json("secret", sampling.new_secret().hex())
        stream = sampling.PoissonStream(
            self._records,
            bytes.fromhex(secret_hex),
            noise_multiplier=math.nan if run.is_complete else self._entry.noise_multiplier,
            delta=self._settings.delta,
            shares_noise=is_exact_mean and run.trainer.algorithm.active is None,
            in_lockstep=run.trainer.mesh.size > run.trainer.mesh.shape[AXIS],
        )
        with input_pipeline.batches_of_run(run, stream=stream, **options) as batches_from:
            yield count_steps_from

    def on_start(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Ends a run that cannot afford its next call. A site has its protocol for that."""
        if self._is_site or self._covers_next_call(step):
            return HookResult(state, step)
        return HookResult(
            state, step, is_stopped=True, error=planning.describe_spent_budget(self._ledger_path)
        )

    def is_due(self, step: int) -> bool:
        """Whether to record epsilon, or the budget ends here."""
        is_evaluated = step % self._experiment.evaluate_every == 0 or step == self._experiment.steps
        return is_evaluated or self._is_callback_due(step) or not self._covers_next_call(step)

    def after_step(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Records epsilon: at a site that of its messages, and otherwise that of the present model."""
        if self._is_callback_due(step) and not self._is_site:
            self._on_first_process(self.budget.spend)

        seen = {} if self._is_site else self.budget.seen
        entries = ledger.merge_entries(self.budget.ledger.entries, seen)
        epsilon = self._compute_epsilon(entries, self._entry.training)

        if step < self._experiment.steps and step % self._experiment.evaluate_every == 0:
            self._context.log(f"step {step}: epsilon {epsilon:.3g} of {self._settings.epsilon:g}")
        self._warn_of_shortfall(step)
        if step == self._experiment.steps and self._has_intercept:
            clipping_bias.warn_of_bias(self._experiment, self._trainer, state)
        return self.on_start(state, step, stop)._replace(metrics={"epsilon": epsilon})

    def checkpoint_extra(self, step: int) -> dict[str, Any]:
        """The steps that this state has seen, and those that were in the ledger."""
        if not self._is_site:
            self._on_first_process(self.budget.spend)
        self._note_other_sites()
        return {PRIVACY: earlier_steps.as_extra(self.budget, self._ledger_path) | self._terms}

    def _note_other_sites(self) -> None:
        """Adds the weakest guarantee of any site to the status, before a model with its updates is saved."""
        joint = self._experiment.joint
        if joint is None or joint.sites == 1:
            return
        summary = self._terms.get(ALL_SITES, {})
        summary = self._on_first_process(partial(all_sites.update_summary, joint, summary))
        if summary:
            self._terms = self._terms | {ALL_SITES: summary}
            self._on_first_process(partial(self._write_status, {}))

    def _warn_of_shortfall(self, step: int) -> None:
        """Warns a site that takes every step if its budget ends before the training does."""
        joint = self._experiment.joint
        outer = self._experiment.algorithm.outer_step
        if joint is None or outer is None or not joint.is_lockstep or self._has_warned_of_shortfall:
            return

        remaining = self._experiment.steps - outer.delay - step
        if 0 < self.budget.steps_left < remaining:
            self._has_warned_of_shortfall = True
            warn_in_first_process(
                f"step {step}: the privacy budget covers {self.budget.steps_left:,} of the remaining "
                f"{remaining:,} steps, because lost steps and other trainings stay spent. The others can "
                "finish without this site if min_sites allows it; otherwise it needs a larger epsilon and "
                "total_epsilon"
            )

    def _is_callback_due(self, step: int) -> bool:
        return any(step % callback.every == 0 for callback in self._experiment.callbacks)

    def _covers_next_call(self, step: int) -> bool:
        end = self._experiment.steps
        call = call_sizes.steps_of_call(0, begin=step, end=end, size=self._steps_per_call)
        return self._is_site or step == end or len(call) <= self.budget.steps_left

    def _compute_epsilon(self, entries: Entries, training: str | None = None) -> float:
        return accounting.compute_epsilon_bound(
            count_ledger_steps(entries, training), self._settings.delta
        )

    def _write_ledger(self, new_ledger: Ledger) -> None:
        if self._ledger_file:
            self._ledger_file.write(new_ledger)

        self._write_status(planning.compute_status(self._config, new_ledger, self._entry.training))

    def _write_status(self, changes: Mapping[str, Any]) -> None:
        with self._status_lock:
            self._status = {**self._status, **changes, **self._terms}
            paths.replace(self._context.folder / STATUS_FILE, json.dumps(self._status, indent=1))
