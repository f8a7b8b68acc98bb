"""Decides how the loop of a `jd.Site` continues from a checkpoint, which lacks the outer state.

The site first rebuilds the outer state from the shared folder. It then compares the checkpoint with it.
"""

import enum
from typing import NamedTuple

from jaxdist.errors import Refused
from jaxdist.sites.protocol import polling, requests
from jaxdist.sites.protocol.config import Position, ProtocolConfig
from jaxdist.sites.protocol.records import Header
from jaxdist.sites.protocol.requests import MESSAGES, Procedure

NEW_TRAINING_ADVICE = (
    "give all sites a copy of the newest model of one, and join with it "
    "at step=0 in a new shared folder and workdir"
)
NEW_FOLDERS_ADVICE = "give all sites a new shared folder, and a new workdir if they have one"


class LoopCheckpoint(NamedTuple):
    """What a loop says about the model that it has restored.

    Attributes:
      step: the step of the model; 0 for the initial model.
      rounds: the number of rounds that the model has taken; None if the loop has stored only its step.
    """

    step: int = 0
    rounds: int | None = None


class Action(enum.Enum):
    """What a loop does with the model that it has restored."""

    KEEP = "continue with it"
    EXCHANGE = "continue with it, after the exchange that is due at its step"
    REPLACE = "continue with the model and the step of the newest round"


def check_checkpoint(
    config: ProtocolConfig, checkpoint: LoopCheckpoint, *, may_catch_up: bool
) -> Procedure[None]:
    """Rejects a start that would return an earlier training's model, or discard all of this one."""
    number, record = yield from polling.read_newest_round()
    if checkpoint.step:
        if not number and _has_taken_a_round(config, checkpoint):
            raise Refused(
                f"the model has taken {checkpoint.step:,} steps, and {config.folder} has lost their rounds: "
                f"bring them back, or first resume a site of jaxdist train, or {NEW_TRAINING_ADVICE}"
            )
        return

    is_finished = yield from polling.ends_training(config, number, record)
    if is_finished and config.site in record.members():
        raise Refused(
            f"site {config.site} has finished the training in {config.folder}, and now joins it at step "
            f"{config.first_step}: to train again, {NEW_FOLDERS_ADVICE}; to get the final model, write "
            f"site.join(model, step={config.steps})"
        )
    has_counted = bool(record.totals) and record.totals[config.site].rounds > 0
    next_header = yield requests.Read(MESSAGES, number + 1, config.site)
    if (has_counted or isinstance(next_header, Header)) and not may_catch_up:
        raise Refused(
            f"site {config.site} joins at step {config.first_step}, but {config.folder} has updates from an "
            f"earlier start of it, which would stay in the model: to train again, {NEW_FOLDERS_ADVICE}; if "
            "the loop and its data are unchanged, write jd.Site(..., catch_up=True)"
        )


def _has_taken_a_round(config: ProtocolConfig, checkpoint: LoopCheckpoint) -> bool:
    if checkpoint.rounds is not None:
        return checkpoint.rounds > 0
    if config.round_seconds:
        return False  # The step does not tell.
    # The loop may have been stopped while it waited for the round of its last step.
    return config.rounds_until(checkpoint.step - 1) > 0


def choose_action(
    config: ProtocolConfig, checkpoint: LoopCheckpoint, position: Position, *, may_be_global: bool
) -> Action:
    """Keeps a restored model if it has only taken local steps since the newest round.

    Args:
      position: where the site is after it has caught up with the shared folder.
      may_be_global: whether the checkpoint may be the end of a training that has been extended since. With
        streaming, the loop has then saved the global model in place of its own.
    """
    is_over = position.is_stopped_early or position.start >= config.steps
    if is_over or config.round_seconds or checkpoint.rounds not in (None, position.taken):
        return Action.REPLACE
    if position.start and config.delay >= config.period:
        return Action.REPLACE  # The merge would need the fragments as they were sent.

    local_steps = range(position.start + 1, checkpoint.step + 1)
    if not local_steps:
        has_unsent_progress = config.is_streaming and not may_be_global
        is_current = checkpoint.step == position.start
        return Action.KEEP if is_current and has_unsent_progress else Action.REPLACE

    first_exchange = next(filter(config.exchanges_at, local_steps), None)
    if first_exchange is None:
        return Action.KEEP
    if first_exchange == checkpoint.step and checkpoint.rounds is not None:
        return Action.EXCHANGE
    return Action.REPLACE
