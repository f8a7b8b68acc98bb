"""A loop keeps its restored model only if that builds on the newest round."""

import pytest

from jaxdist.sites.protocol.config import Position, ProtocolConfig
from jaxdist.sites.protocol.restart import Action, LoopCheckpoint, choose_action


@pytest.mark.parametrize(
    ("fragments", "checkpoint", "may_be_global", "action"),
    [
        (1, LoopCheckpoint(7), False, Action.REPLACE),
        (1, LoopCheckpoint(9), False, Action.KEEP),
        (1, LoopCheckpoint(12), False, Action.REPLACE),
        (1, LoopCheckpoint(12, rounds=2), False, Action.EXCHANGE),
        (1, LoopCheckpoint(12, rounds=3), False, Action.REPLACE),
        (2, LoopCheckpoint(8, rounds=2), False, Action.KEEP),
        (2, LoopCheckpoint(8, rounds=1), False, Action.REPLACE),
        (2, LoopCheckpoint(8, rounds=2), True, Action.REPLACE),
    ],
)
def test_a_checkpoint_is_compared_with_the_round_at_step_8(
    fragments, checkpoint, may_be_global, action
):
    config = ProtocolConfig(0, 2, period=4, steps=40, fragments=fragments)
    position = Position(taken=2, start=8)
    assert choose_action(config, checkpoint, position, may_be_global=may_be_global) is action
