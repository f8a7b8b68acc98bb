"""Makes a run a site of `jd.Joint`, by a hook of the training loop."""

import contextlib
from collections.abc import Iterator
from typing import Any

from jaxdist.algorithms.base import State
from jaxdist.errors import Refused
from jaxdist.joint import checks, presence
from jaxdist.joint.settings import Joint
from jaxdist.run.config.config_file import Config
from jaxdist.run.context import RunContext
from jaxdist.run.joint import input_encoding, joint_record
from jaxdist.run.joint.cross_site_mean import SiteContext, round_schedule
from jaxdist.run.joint.maintenance import in_background
from jaxdist.run.joint.outer_programs import outer_programs
from jaxdist.run.joint.outer_steps import OuterSteps
from jaxdist.run.joint.round_state import round_state_in
from jaxdist.run.loop.hooks import HookResult, StopRequested
from jaxdist.run.loop.preparing import PreparedRun
from jaxdist.run.record import folder_lock
from jaxdist.run.saved_state import CHECKPOINTS
from jaxdist.type_aliases import PyTree


@contextlib.contextmanager
def joining(joint: Joint, config: Config, context: RunContext) -> Iterator["SiteHook"]:
    """Locks the number of this site in the shared folder, and agrees with the others on the inputs.

    Raises:
      Refused: another run has this number, the key is wrong, or the inputs do not fit those of the others.
    """
    with contextlib.ExitStack() as stack:
        try:
            folder = presence.lock_folder(joint.root, joint.job)
            lock = stack.enter_context(
                folder_lock.locked(folder, log=context.log, now=context.watch.now)
            )
        except Refused as error:
            raise Refused(
                f"site {joint.job} of {joint.jobs} cannot begin: {str(error).removeprefix('--workdir ')}; "
                "every site needs its own number"
            ) from None
        config = input_encoding.agree(joint, config, context)
        yield SiteHook(joint, config, context._replace(assert_lock_held=lock))


class SiteHook:
    """Takes the outer steps of a run together with the other sites; see `jaxdist.run.loop.hooks.Hook`.

    Attributes:
      config: the config with the encoding of the inputs on which the sites have agreed.
    """

    def __init__(self, joint: Joint, config: Config, context: RunContext) -> None:
        self.config, self._joint, self._context = config, joint, context
        self.phase, self.skips_steps = "outer", True
        # Otherwise the algorithm knows neither when this site sends nor how much.
        is_regular = joint.is_lockstep and joint.compressor is None
        self.bytes_metric: str | None = None if is_regular else "outer_bytes_written"

    def check(self, shapes: PyTree, *, is_new: bool) -> None:
        """Rejects a shared folder in which the other sites train another experiment."""
        joint_record.check(self.config.experiment, shapes, self._context.folder, is_new=is_new)

    def register(self, run: PreparedRun, shapes: PyTree) -> None:
        """Records the experiment in the shared folder, or compares it with the record there."""
        joint_record.write(
            run.experiment,
            shapes,
            run.trainer,
            run.state,
            self._context.folder,
            begins=run.origin != "checkpoint",
            position=round_state_in(run.extra),
        )

    @contextlib.contextmanager
    def running(self, run: PreparedRun) -> Iterator[None]:
        """Compiles the outer step, and maintains the shared folder in a thread."""
        joint, context = self._joint, self._context
        counted, programs = (
            round_schedule(run.experiment),
            outer_programs(run.trainer, joint.compressor),
        )
        shared = joint_record.open_shared_folder(joint)
        job = SiteContext(joint, shared, context.folder / CHECKPOINTS, counted, programs, context)
        if shared.key is not None:
            context.log(f"the messages in {shared.root} are sealed with the key of the sites")
        for warning in checks.warnings_of(joint, run.experiment.algorithm):
            context.log(warning)
        with in_background(job) as upkeep:
            self._outer_steps = OuterSteps(
                job, upkeep, round_state_in(run.extra), run.meter.examples
            )
            yield
            self._outer_steps.end()

    def on_start(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Finishes an interrupted outer step, or catches up with the other sites."""
        return self._outer_steps.begin(state, step, stop)

    def is_due(self, step: int) -> bool:
        """Whether a round ends after this step."""
        return self._outer_steps.due(step)

    def after_step(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Exchanges updates with the other sites, and takes the outer step."""
        return self._outer_steps.take(state, step, stop)

    def checkpoint_extra(self) -> dict[str, Any]:
        """The round that this site is in."""
        return self._outer_steps.position.as_extra()
