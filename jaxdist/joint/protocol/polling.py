"""How a waiting site finds out whether a round is decided.

The folder keeps the records of up to three intervals between checkpoints, so a listing can cost more than the
messages of a round. A site therefore reads the one record. Only a listing shows that the others are so far
ahead that they have removed it, so a site asks for one when it has a reason to doubt.
"""

from jaxdist.joint.protocol.records import Round
from jaxdist.joint.protocol.requests import ROUNDS, Numbers, Read


def poll(number: int, *, in_doubt: bool) -> Numbers | Read:
    """The request whose answer goes to `is_decided`."""
    return Numbers(ROUNDS) if in_doubt else Read(ROUNDS, number)


def is_decided(number: int, answer: list[int] | Round | None) -> bool:
    """Whether the answer to `poll` shows that a round is decided."""
    return max(answer, default=0) >= number if isinstance(answer, list) else answer is not None
