"""Gives a `jd.Site` the outer state that it had in an earlier training; see `continue_from` of `jd.Joint`."""

from functools import partial
from pathlib import Path

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.partition import get_frozen_arrays, with_frozen
from jaxdist.errors import Refused
from jaxdist.processes.first_process import on_first_process, warn_in_first_process
from jaxdist.sites.exchange import earlier_training, outer_state_files
from jaxdist.sites.exchange.outer_programs import OuterPrograms
from jaxdist.sites.folder import agreement, rounds
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.loop import checkpoint_state, placement
from jaxdist.sites.loop.registration import LoopRecord
from jaxdist.sites.protocol.config import Position
from jaxdist.sites.settings import Joint, find_earlier_folder
from jaxdist.type_aliases import Params


def check_start(joint: Joint, checkpoint: checkpoint_state.LoopState, workdir: Path | None) -> bool:
    """Checks `continue_from`, and returns whether the loop has no checkpoint of the new training yet."""
    earlier = find_earlier_folder(joint)
    if earlier is None:
        return False
    has_joined = workdir is not None and agreement.has_joined(joint.root, workdir)
    if agreement.read(earlier) or not has_joined:  # The earlier folder may be removed afterwards.
        earlier_training.check_folders(joint, earlier, workdir)
        advice = "join the earlier training once more with jd.Site(..., stop=lambda: True), which stores it"
        earlier_training.check_step(joint, outer_state_files.list_steps(earlier), advice)

    if not checkpoint.step or checkpoint_state.is_of_earlier_training(checkpoint, joint):
        return True
    if not agreement.read(joint.root):
        raise Refused(
            f"the checkpoint of step {checkpoint.step:,} does not belong to the training of {earlier}, and "
            f"{joint.root} holds none: restore a checkpoint of the former, or bring the latter back"
        )
    return False


def find_earlier_residuals(joint: Joint) -> Path | None:
    """The folder in which the earlier training has left its residuals of error feedback."""
    earlier = find_earlier_folder(joint)
    return None if earlier is None else earlier / outer_state_files.OUTER_STATES


def make_first_state(record: LoopRecord, params: Params) -> tuple[State, Position | None]:
    """The state with which a loop joins, and its position; None if the training continues no other."""
    state = placement.init_state(record.workers, params)
    if record.joint.continue_at is None:
        return state, None
    return _restore_earlier_state(record, state)


def _restore_earlier_state(record: LoopRecord, state: State) -> tuple[State, Position]:
    """The state with which a continued training begins, unless the shared folder has to provide one."""
    config = record.config
    earlier = find_earlier_folder(record.joint)
    on_first = partial(on_first_process, lambda: None)
    if earlier is None or not on_first(partial(_is_usable, record, earlier)):
        return state, Position(is_lost=True)

    facts = on_first(partial(record.describe, state))
    on_first(partial(earlier_training.check_facts, earlier, facts))
    other_frozen = earlier_training.find_other_frozen(earlier, state)
    if other_frozen:
        raise Refused(
            f"the frozen weights, such as {other_frozen[0]}, differ from those of {earlier}: keep them as "
            "they were, or begin a new training at step 0"
        )

    loses_progress = on_first(partial(earlier_training.loses_progress, earlier, facts, config))
    frozen = get_frozen_arrays(state)
    state, position = outer_state_files.read(
        earlier,
        with_frozen(state, {}),
        OuterPrograms(record.workers),
        config=config,
        loses_progress=loses_progress,
    )
    return with_frozen(state, frozen), position


def _is_usable(record: LoopRecord, earlier: Path) -> bool:
    oldest_round = min(rounds.list_decided(Shared(record.joint.root)), default=0)
    has_state = record.config.first_step in outer_state_files.list_steps(earlier)
    return has_state and oldest_round <= record.config.opening_round


def warn_of_other_step(checkpoint_step: int, step: int) -> None:
    """Warns if the loop's optimizer comes from another step of the earlier training than its model."""
    if not checkpoint_step:
        warn_in_first_process(
            f"the loop has restored no checkpoint, so it continues with the common model of step {step:,} "
            "and a new optimizer; to keep its moments, write site.join(..., state=...)"
        )
    elif checkpoint_step != step:
        warn_in_first_process(
            f"the loop has restored step {checkpoint_step:,} of the earlier training, and continues with the "
            f"common model of step {step:,}, but with the moments of its restored optimizer"
        )
