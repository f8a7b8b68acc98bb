"""The state that a run begins with: that of its newest checkpoint, or the initial one."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Literal, NamedTuple

from jaxdist.errors import Refused
from jaxdist.execution.trainer import Trainer
from jaxdist.run import saved_state
from jaxdist.run.jobs.position import ALONE, Position, position_in
from jaxdist.storage import metric_lines
from jaxdist.storage.metric_lines import Sums

Resume = Literal["auto", "must", "never"]
Say = Callable[[str], None]


class FirstState(NamedTuple):
    """The state that a run begins with.

    Attributes:
      state: at step `begin`.
      begin: the step that the run starts or resumes from.
      sums: the totals so far.
      position: between the outer steps with other jobs.
      origin: where it comes from. The run has no checkpoint yet of a state of another run.
      extra: what its checkpoint holds besides the state.
    """

    state: Any
    begin: int
    sums: Sums
    position: Position = ALONE
    origin: Literal["init", "checkpoint", "other run"] = "init"
    extra: Mapping[str, Any] | None = None


def restored_state(
    folder: Path,
    trainer: Trainer,
    initial: Any,
    make: Callable[[Any], Any] | None,
    *,
    resume: Resume,
    say: Say,
    moved: Callable[[], None],
) -> FirstState:
    """The state of the newest checkpoint of a run, or else the initial one.

    Args:
      folder: the run's folder.
      trainer: of the run.
      initial: the initial parameters.
      make: `make(initial)` -> the initial state, which is also the model for a restored one. None means
        `trainer.init`, which is only called if there is no checkpoint.
      resume: `"must"` refuses a folder without a checkpoint, `"never"` a folder with one.
      say: called with a line for each damaged checkpoint.
      moved: called whenever any process gets on.

    Raises:
      Refused: because of `resume`, or no checkpoint is intact, or the newest one holds the state of another
        step than its name says.
    """
    state = make(initial) if make else trainer.abstract_state(initial)
    restored = saved_state.read(folder, state, moved=moved)
    if resume == "must" and restored is None:
        raise Refused(f"--resume must: {folder} has no checkpoint; write --resume auto")
    if resume == "never" and restored is not None:
        raise Refused(
            f"--resume never: {folder} has a checkpoint of step {restored.step}; choose another folder"
        )
    if restored is None:
        return FirstState(state if make else trainer.init(initial), 0, metric_lines.NOTHING)
    if (step := int(restored.state.step)) != restored.step:
        raise Refused(
            f"{folder}/checkpoints/{restored.step} holds the state of step {step}: expected that of step "
            f"{restored.step}; rename the folder to {step}"
        )
    for line in restored.refused:
        say(line)
    sums = metric_lines.sums(restored.extra, folder, restored.step)
    position = position_in(restored.extra)
    return FirstState(restored.state, restored.step, sums, position, "checkpoint", restored.extra)
