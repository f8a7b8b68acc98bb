"""Lists the collectives of a compiled program, with their bytes, partners and overlapped compute."""

import re
from typing import NamedTuple

from jaxdist.audit import hlo

KINDS = {
    name.replace("_", "-"): name
    for name in (
        "all_reduce",
        "all_gather",
        "reduce_scatter",
        "all_to_all",
        "collective_permute",
        "collective_broadcast",
    )
} | {"ragged-all-to-all": "all_to_all"}
# Operations that count as compute overlapped with a collective.
WORK = ("fusion", "dot", "convolution", "custom-call", "while", "conditional", "call")


class Transfer(NamedTuple):
    """One collective of a compiled step, as seen by one device.

    Attributes:
      kind: all_reduce, all_gather, reduce_scatter, all_to_all, collective_permute, ...
      dtype: type of its first operand, in HLO's notation.
      bytes: size of all its operands.
      sent: bytes that a device sends, assuming ring algorithms for all kinds except permutes. The device
        receives as many.
      partners: for a permute the pairs (from, to); else the size and number of groups.
      asynchronous: whether it has separate start and done operations.
      hidden_operations: number of compute operations scheduled between start and done.
      hidden_cycles: XLA's estimate of their cycles (TPU only; else 0).
      branch: the enclosing branches of conditionals, outermost first.
      across: whether it connects TPU slices, over the data-center network.
      times: number of executions per step, including loop iterations.
      name: the JAX operation that it comes from.
    """

    kind: str
    dtype: str
    bytes: int
    sent: int
    partners: tuple[tuple[int, ...], ...]
    asynchronous: bool
    hidden_operations: int
    hidden_cycles: int
    branch: tuple[str, ...]
    times: int
    across: bool
    name: str


def transfers(program: hlo.Program) -> list[Transfer]:
    """Lists the collectives of a compiled program, in the order of its schedule.

    Recognizes synchronous collectives, pairs of start and done, collectives inside asynchronous calls or
    fusions, collectives that the TPU compiler splits over a chain of compute fusions, and the sends that XLA
    uses between TPU slices.
    """
    listed: list[Transfer] = []
    owners = {id(block): name for name, block in program.computations.items()}
    fusions = {
        instruction.attribute("calls").lstrip("%"): instruction
        for block in program.computations.values()
        for instruction in block
        if instruction.opcode == "fusion"
    }
    chains: dict[tuple[str, ...], int] = {}
    for visit in hlo.walk(program):
        instruction = visit.instruction
        kind = KINDS.get(instruction.opcode.removesuffix(hlo.START))
        if instruction.opcode == "send":
            kind = _across_slices(instruction)
        if not kind:
            continue
        chain = re.search(r'chain_id="(\d+)"', instruction.rest)
        link = (kind, chain[1], *visit.branch) if chain else ()
        if link in chains:  # another piece of a collective that is already listed
            piece = fusions.get(owners[id(visit.block)])
            if piece and hlo.DONE not in piece.name:
                listed[chains[link]] = _with_piece(listed[chains[link]], piece.cycles)
            continue
        if chain:
            chains[link] = len(listed)
        operands = [s for name in instruction.operands for s in program.shapes.get(name, ())]
        if instruction.opcode == "send":
            operands = operands[:1]  # the other operands are tokens
        size = sum(shape.bytes for shape in operands)
        groups = partners(instruction)
        began = (visit.block, visit.place)
        wrapped = visit.wrapper is not None
        split = (
            bool(chain)
            or wrapped
            or instruction.opcode.endswith(hlo.START)
            or instruction.opcode == "send"
        )
        hidden = _hidden(*(visit.wrapper or began)) if split and not chain else (0, 0)
        listed.append(
            Transfer(
                kind,
                operands[0].dtype if operands else "",
                size,
                _sent(kind, size, groups),
                groups,
                split,
                *hidden,
                visit.branch,
                visit.times,
                instruction.opcode == "send",
                next(iter(re.findall(r'op_name="([^"]*)"', instruction.rest)), ""),
            )
        )
    return listed


def _with_piece(transfer: Transfer, cycles: int) -> Transfer:
    """Counts one more operation, and its cycles, as overlapped with the transfer."""
    return transfer._replace(
        hidden_operations=transfer.hidden_operations + 1,
        hidden_cycles=transfer.hidden_cycles + cycles,
    )


def _across_slices(send: hlo.Instruction) -> str | None:
    kind = re.search(r'_xla_megascale_transfer_type="(\w+)"', send.rest)
    if not kind:
        return None
    return {"ONE_TO_ONE": "collective_permute"}.get(kind[1], kind[1].lower())


def partners(collective: hlo.Instruction) -> tuple[tuple[int, ...], ...]:
    """The pairs of a permute, or ((size of a group, number of groups),).

    XLA writes groups as lists, as `[groups,size]<=[...]`, or by the axes of a mesh.
    """
    pairs = collective.attribute("source_target_pairs")
    if pairs:
        return tuple((int(a), int(b)) for a, b in re.findall(r"\{(\d+),(\d+)\}", pairs))
    text = collective.attribute("replica_groups")
    iota = re.match(r"\[(\d+),(\d+)\]<=", text)
    if iota:
        return ((int(iota[2]), int(iota[1])),)
    mesh = re.match(r"@?mesh\w*\[(.*?)\]\s*\{(.*?)\}", text)
    if mesh:
        sizes = {name: int(n) for name, n in re.findall(r"'([^']+)'=(\d+)", mesh[1])}
        size, whole = 1, 1
        for name, n in sizes.items():
            whole *= n
            size *= n if f"'{name}'" in mesh[2] else 1
        return ((size, whole // size),)
    lists = [group.split(",") for group in re.findall(r"\{([\d,]+)\}", text)]
    return ((len(lists[0]), len(lists)),) if lists else ()


def _sent(kind: str, size: int, groups: tuple[tuple[int, ...], ...]) -> int:
    if kind == "collective_permute" or not groups:
        return size
    n = groups[0][0]
    if kind == "all_reduce":
        return 2 * (n - 1) * size // n
    return (n - 1) * size if kind == "all_gather" else (n - 1) * size // n


def _hidden(block: list[hlo.Instruction], place: int) -> tuple[int, int]:
    """Number and estimated cycles of the compute operations between a start and its done."""
    name, operations, cycles = block[place].name, 0, 0
    for later in block[place + 1 :]:
        if name in later.operands and later.opcode.endswith(hlo.DONE):
            return operations, cycles
        if later.opcode in WORK:
            operations += 1
            cycles += later.cycles
    return 0, 0
