"""`inspect`: reads communication, FLOPs and memory from a compiled program."""

import time
from typing import Any, NamedTuple

import jax

from jaxdist.audit import hlo
from jaxdist.audit.flops import flops
from jaxdist.audit.traffic import Transfer, transfers
from jaxdist.errors import Refused
from jaxdist.utils import error_texts
from jaxdist.utils.text_tables import aligned


class Inspection(NamedTuple):
    """The cost of one compiled step on one device.

    Attributes:
      transfers: its collectives.
      flops: floating-point operations of its matrix products and convolutions.
      argument_bytes: size of its arguments (state and batch).
      alias_bytes: size of the donated arguments (the state).
      temporary_bytes: size of temporary buffers.
      peak_bytes: peak memory, including arguments, temporaries and results.
      compile_seconds: compile time; None if the program was already compiled.
    """

    transfers: list[Transfer]
    flops: int
    argument_bytes: int
    alias_bytes: int
    temporary_bytes: int
    peak_bytes: int
    compile_seconds: float | None

    def sent(self, branch: tuple[str, ...] = ()) -> int:
        """Bytes sent by a device in a step that takes this branch, including those of every step.

        The device receives as many, because this holds for permutes and for ring algorithms.
        """
        return sum(
            transfer.sent * transfer.times
            for transfer in self.transfers
            if transfer.branch in ((), branch)
            or (branch and transfer.branch[: len(branch)] == branch)
        )

    def as_json(self) -> dict[str, Any]:
        """All fields, as JSON-serializable values."""
        return {
            **self._asdict(),
            "transfers": [
                {**transfer._asdict(), "received": transfer.sent} for transfer in self.transfers
            ],
        }


def inspect(program: Any) -> Inspection:
    """Reads collectives, floating-point operations and memory from a compiled program.

    Args:
      program: the result of `jax.jit(f).lower(...)`, which is then compiled, or of its `.compile()`. `f` can
        be any function, also one without jaxdist, for any device, also a compile-only one.

    Returns:
      An `Inspection`; `print(jd.audit.table(inspection))` shows it.

    Raises:
      Refused: the program does not fit into the memory of the device.

    Example:
      >>> import jax, jax.numpy as jnp, jaxdist as jd
      >>> lowered = jax.jit(lambda a, b: a @ b).lower(jnp.ones((4, 8)), jnp.ones((8, 2)))
      >>> jd.audit.inspect(lowered).flops
      128
    """
    seconds = None
    if not hasattr(program, "as_text") or hasattr(program, "compile"):
        began = time.monotonic()
        program = compile_program(program)
        seconds = time.monotonic() - began
    return read_costs(program, hlo.parse(program.as_text()), seconds)


def read_costs(program: Any, read: hlo.Program, seconds: float | None) -> Inspection:
    """The inspection of a compiled program, given its parsed text and its compile time."""
    memory = program.memory_analysis()
    return Inspection(
        transfers(read),
        flops(read),
        memory.argument_size_in_bytes,
        memory.alias_size_in_bytes,
        memory.temp_size_in_bytes,
        _peak_bytes(memory, on_cpu=_is_for_cpu(program)),
        seconds,
    )


def _peak_bytes(memory: Any, *, on_cpu: bool) -> int:
    """XLA's peak memory, except on CPUs, where that figure leaves out the temporaries."""
    if not on_cpu:
        return memory.peak_memory_in_bytes
    results = memory.output_size_in_bytes - memory.alias_size_in_bytes
    return memory.argument_size_in_bytes + memory.temp_size_in_bytes + results


def _is_for_cpu(compiled: Any) -> bool:
    shardings = jax.tree.leaves((compiled.input_shardings, compiled.output_shardings))
    return all(device.platform == "cpu" for x in shardings[:1] for device in x.device_set)


def compile_program(lowered: Any) -> Any:
    """Compiles a lowered program, and explains a lack of memory, or of a GPU for cuDNN."""
    try:
        return lowered.compile()
    except Exception as error:  # the class of this error is private to jaxlib
        message = " ".join(str(error).split())
        if error_texts.search(error_texts.CUDNN_WITHOUT_DEVICE, error):
            raise Refused(
                "XLA compiles cuDNN's attention only on a real GPU from the A100 on, and not on a T4; to "
                'inspect this step without one, write implementation="xla", or attention="xla" in a built-in '
                "model"
            ) from error
        if not error_texts.search(error_texts.OUT_OF_MEMORY, error):
            raise
        raise Refused(
            f"the step does not fit into the target's memory: {message[message.index('RESOURCE') :][:300]}; "
            "shard parameters over an fsdp axis or, if a device has several examples, use a smaller batch, "
            "or set accumulate"
        ) from error


def table(inspection: Inspection) -> str:
    """Formats an inspection as a table; equal collectives share a row."""
    head = ("collective", "type", "bytes", "sent", "with", "overlaps", "branch", "count")
    counts: dict[tuple[str, ...], int] = {}
    for transfer in inspection.transfers:
        row = (
            transfer.kind,
            transfer.dtype,
            f"{transfer.bytes:,}",
            f"{transfer.sent:,}",
            _partners(transfer),
            _overlap(transfer),
            ", ".join(transfer.branch) or "always",
        )
        counts[row] = counts.get(row, 0) + transfer.times
    rows = [head, *((*row, str(count)) for row, count in counts.items())]
    lines = [aligned(rows)]
    branches = sorted({transfer.branch for transfer in inspection.transfers if transfer.branch})
    facts = {
        "bytes out = in per device": ", ".join(
            [f"{inspection.sent():,} in every step"]
            + [f"{inspection.sent(b):,} in {', '.join(b)}" for b in branches]
        ),
        "matrix FLOPs per device": f"{inspection.flops:,}",
        "arguments (state, batch)": f"{inspection.argument_bytes:,} bytes",
        "  of which donated": f"{inspection.alias_bytes:,} bytes",
        "temporaries": f"{inspection.temporary_bytes:,} bytes",
        "peak": f"{inspection.peak_bytes:,} bytes",
    }
    if inspection.compile_seconds is not None:
        facts["compiled in"] = f"{inspection.compile_seconds:.1f} s"
    lines += ["", *(f"{name:26}{value}" for name, value in facts.items())]
    return "\n".join(line.rstrip() for line in lines)


def _partners(transfer: Transfer) -> str:
    if transfer.across:
        return "other slices"
    if transfer.kind != "collective_permute":
        return (
            f"{transfer.partners[0][1]} x {transfer.partners[0][0]} devices"
            if transfer.partners
            else "all"
        )
    count = len(transfer.partners)
    hops = {(b - a) % count for a, b in transfer.partners} if count else set()
    return f"hop {hops.pop()}" if len(hops) == 1 else f"{count} pairs"


def _overlap(transfer: Transfer) -> str:
    if not transfer.asynchronous:
        return "no (synchronous)"
    cycles = f", {transfer.hidden_cycles:,} cycles" if transfer.hidden_cycles else ""
    return f"{transfer.hidden_operations} operations{cycles}"
