"""What a *compiled* program sends, always and in each branch of its conditionals."""

from typing import NamedTuple

from jaxdist.audit import hlo
from jaxdist.audit.traffic import transfers


class SentBytes(NamedTuple):
    """Bytes handed to collectives: what always runs, and for each conditional, by branch."""

    always: int
    conditionals: list[list[int]]


def read(text: str) -> SentBytes:
    """The collectives of a compiled program, from `lowered.compile().as_text()`.

    A conditional that communicates is listed with the bytes of each of its branches (for a boolean
    one: false, true), nested ones added up; a loop counts as one trip. One that may not run is listed
    like a boolean conditional.
    """
    program = hlo.parse(text)

    def sent_in(computation: str) -> int:
        return sum(sent.bytes for sent in transfers(program._replace(entry=computation)))

    branches = []
    for instruction in (visit.instruction for visit in hlo.walk(program) if not visit.branch):
        if instruction.opcode == "conditional":
            branches.append([*map(sent_in, hlo.branches(instruction))])
        elif instruction.opcode == "while" and hlo.may_be_skipped(program, instruction):
            branches.append([0, sent_in(instruction.attribute("body").lstrip("%"))])
    always = sum(sent.bytes for sent in transfers(program) if not sent.branch)
    return SentBytes(always, [conditional for conditional in branches if any(conditional)])
