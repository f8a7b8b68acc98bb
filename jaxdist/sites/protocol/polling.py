"""How a waiting site finds out whether a round is decided, and whether the training is over.

The folder keeps the records of up to three intervals between checkpoints, so a listing can cost more than the
messages of a round. A site therefore reads the one record. Only a listing shows that the others are so far
ahead that they have removed it, so a site asks for one when it has a reason to doubt.
"""

from jaxdist.sites.protocol.config import ProtocolConfig
from jaxdist.sites.protocol.records import FORGOTTEN, Round
from jaxdist.sites.protocol.requests import EVALUATIONS, ROUNDS, Numbers, Procedure, Read


def poll(number: int, *, in_doubt: bool) -> Numbers | Read:
    """The request whose answer goes to `is_decided`."""
    return Numbers(ROUNDS) if in_doubt else Read(ROUNDS, number)


def is_decided(number: int, answer: list[int] | Round | None) -> bool:
    """Whether the answer to `poll` shows that a round is decided."""
    if isinstance(answer, list):
        return max(answer, default=0) >= number
    return answer is not None


def read_round(number: int) -> Procedure[Round]:
    """The record of a decided round; `FORGOTTEN` if it has been removed."""
    record = yield Read(ROUNDS, number)
    return record or FORGOTTEN


def read_newest_round() -> Procedure[tuple[int, Round]]:
    """The number and the record of the newest round; 0 and `FORGOTTEN` if there is none."""
    number = max((yield Numbers(ROUNDS)), default=0)
    if not number:
        return 0, FORGOTTEN
    return number, (yield from read_round(number))


def ends_training(config: ProtocolConfig, number: int, record: Round) -> Procedure[bool]:
    """Whether a round is the last one, or the sites have decided to stop after it."""
    if record.evaluators:
        result = yield Read(EVALUATIONS, number)
        if result is not None and result.stop and result.steps >= config.steps:
            return True
    return config.is_last(number, record)
