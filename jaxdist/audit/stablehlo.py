"""Lists the collectives of a lowered program, read from its StableHLO."""

import itertools
from typing import Any, NamedTuple

import numpy as np

KINDS = ("all_reduce", "all_gather", "reduce_scatter", "all_to_all", "collective_permute")


class Collective(NamedTuple):
    """One collective operation of a program.

    Attributes:
      kind: all_reduce, all_gather, reduce_scatter, all_to_all or collective_permute.
      dtype: type of its operand, in StableHLO's notation (f32, bf16, ui8).
      shape: shape of its operand on one device.
      bytes: size of its operand on one device.
      branch: the enclosing branches, outermost first, such as ("case 2",); () if it always runs.
      conditional: index of the outermost enclosing conditional, in program order among those that
        communicate; None if it always runs.
      loop: whether it is inside a loop; `bytes` are then those of one iteration.
    """

    kind: str
    dtype: str
    shape: tuple[int, ...]
    bytes: int
    branch: tuple[str, ...]
    conditional: int | None
    loop: bool


def collectives(lowered: Any) -> list[Collective]:
    """Every collective of a lowered program, in program order.

    Args:
      lowered: the result of `jax.jit(f).lower(...)`, for example `trainer.compiled.lower(state, batch)`.

    Returns:
      A list of `Collective`. Collectives of a function that is called twice are listed twice.

    Example:
      >>> import jax, jax.numpy as jnp, optax, jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> trainer = jd.execute(jd.gossip(optax.sgd(0.1), jd.topology.ring(8)), loss, workers=8)
      >>> state = trainer.init(jnp.zeros(5))
      >>> found = jd.audit.collectives(trainer.compiled.lower(state, jnp.ones((8, 5))))
      >>> [(c.kind, c.bytes) for c in found if c.kind == "collective_permute"]
      [('collective_permute', 20), ('collective_permute', 20)]
    """
    module = lowered.compiler_ir(dialect="stablehlo")
    functions = {op.attributes["sym_name"].value: op for op in module.body.operations}
    listed: list[Collective] = []
    # From the number of a visit of an outermost conditional to its index among those that communicate.
    conditionals: dict[int, int] = {}
    visits = itertools.count()

    def visit(op: Any, branch: tuple[str, ...], outermost: int | None, loop: bool) -> None:
        name = op.operation.name
        if name == "func.call":
            visit(functions[op.attributes["callee"].value], branch, outermost, loop)
            return
        kind = name.removeprefix("stablehlo.")
        if kind in KINDS and name != kind:
            place = None
            if outermost is not None:
                place = conditionals.setdefault(outermost, len(conditionals))
            listed.extend(_collective(kind, x, branch, place, loop) for x in op.operands)
            return
        case = kind if kind in ("case", "if") else ""
        if kind == "while" and len(op.regions[0].blocks[0].operations) == 1:
            # The condition is a flag in the carry, so the loop may not run: its body counts as case 1.
            case = "case"
        if case and outermost is None:
            outermost = next(visits)
        for number, region in enumerate(op.operation.regions):
            inside = (*branch, f"{case} {number}") if case else branch
            for block in region.blocks:
                for inner in block.operations:
                    visit(inner, inside, outermost, loop or kind == "while")

    visit(functions["main"], (), None, False)
    return listed


def _collective(
    kind: str, operand: Any, branch: tuple[str, ...], conditional: int | None, loop: bool
) -> Collective:
    shape = tuple(operand.type.shape)
    dtype = str(operand.type.element_type)
    bits = int("".join(c for c in dtype.split("E")[0] if c.isdigit()) or 1)
    size = -(-int(np.prod(shape)) * bits // 8)
    return Collective(kind, dtype, shape, size, branch, conditional, loop)


def bytes_by_branch(listed: list[Collective]) -> dict[tuple[str, ...], int]:
    """Sums the bytes of collectives by branch; the key () is for those that always run."""
    sums: dict[tuple[str, ...], int] = {}
    for collective in listed:
        sums[collective.branch] = sums.get(collective.branch, 0) + collective.bytes
    return sums
