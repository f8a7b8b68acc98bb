"""The three integers that the loop of a `jd.Site` stores in its checkpoints."""

import zlib
from collections.abc import Mapping
from typing import Any, NamedTuple

from jaxdist.errors import Refused
from jaxdist.sites.folder import agreement
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.settings import Joint, find_earlier_folder
from jaxdist.utils.arguments import check_period


class LoopState(NamedTuple):
    """The fields of `Site.state`.

    Attributes:
      step: the steps that the model has taken.
      rounds: the rounds that it has taken.
      training: the result of `identify_training`; 0 if the site has not joined one.
    """

    step: int = 0
    rounds: int = 0
    training: int = 0


def identify_training(shared: Shared) -> int:
    """A positive number for the random name of a training. It fits into int32, as JAX may store it."""
    return zlib.crc32(shared.training.encode()) // 2 or 1


def parse_state(step: Any, state: Any) -> LoopState:
    """Reads the two arguments of `Site.join` that describe a checkpoint."""
    step = _parse_count("step", step)
    if state is None:
        return LoopState(step)
    if not isinstance(state, Mapping) or not set(LoopState._fields) <= set(state):
        raise Refused(
            f"state is a {type(state).__name__} without the entries step, rounds and training: expected "
            "what site.state was when the model was saved; if you have only the step, write step="
        )
    parsed = LoopState(*(_parse_count(name, state[name]) for name in LoopState._fields))
    if step not in (0, parsed.step):
        raise Refused(f"step={step}, but the state is that of step {parsed.step}: leave out step")
    return parsed


def _parse_count(name: str, value: Any) -> int:
    is_scalar_array = getattr(value, "shape", None) == ()
    return check_period(name, value.item() if is_scalar_array else value, least=0)


def is_of_earlier_training(state: LoopState, joint: Joint) -> bool:
    """Whether a checkpoint was saved in the training that this one continues."""
    earlier = find_earlier_folder(joint)
    if earlier is None or not state.step:
        return False
    if not state.training and state.step == joint.continue_at:
        return True
    if not state.training:
        raise Refused(
            f"step={state.step} does not tell whether the checkpoint belongs to this training or to that of "
            f"{earlier}: store site.state in the checkpoint, and write site.join(..., state=...)"
        )
    name = str(agreement.read(earlier).get(agreement.TRAINING, ""))
    return state.training == identify_training(Shared(earlier, training=name))


def check_training(state: LoopState, shared: Shared) -> None:
    """Rejects a checkpoint that was saved in another training than that of the shared folder."""
    if state.step and state.training not in (0, identify_training(shared)):
        raise Refused(
            f"the checkpoint of step {state.step:,} belongs to another training than that in {shared.root}: "
            "name the shared folder that it was saved with, continue that training with continue_from=, or "
            "start without this checkpoint"
        )
