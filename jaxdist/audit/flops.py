"""Counts the floating-point operations of a compiled step."""

import math
import re

from jaxdist.audit import hlo
from jaxdist.jaxprs.jaxpr_flops import count_products


def flops(program: hlo.Program) -> int:
    """Floating-point operations of one step on one device.

    Counts only matrix products and convolutions, to which an accelerator's peak rate refers. The body of a
    loop counts once per iteration, unlike in XLA's own cost analysis. Of a conditional, only the most
    expensive branch counts.
    """
    by_branch: dict[tuple[str, ...], int] = {}
    for visit in hlo.walk(program):
        instruction = visit.instruction
        if instruction.opcode == "dot":
            count = _dot(instruction, program)
        elif instruction.opcode == "convolution":
            count = _convolution(instruction, program)
        elif instruction.opcode == "custom-call":
            count = _library_call(instruction, program)
        else:
            continue
        key = visit.branch[:1]
        by_branch[key] = by_branch.get(key, 0) + count * visit.times
    always = by_branch.pop((), 0)
    return always + max(by_branch.values(), default=0)


def _dot(instruction: hlo.Instruction, program: hlo.Program) -> int:
    left = program.shapes[instruction.operands[0]][0].dimensions
    contracted = [int(n) for n in re.findall(r"\d+", instruction.attribute("lhs_contracting_dims"))]
    return 2 * math.prod(instruction.shapes[0].dimensions) * math.prod(left[i] for i in contracted)


def _convolution(instruction: hlo.Instruction, program: hlo.Program) -> int:
    labels = re.match(r"(\w+)_(\w+)->(\w+)", instruction.attribute("dim_labels"))
    assert labels, instruction.rest
    inputs, kernel = (program.shapes[name][0].dimensions for name in instruction.operands[:2])
    output = instruction.shapes[0].dimensions
    channels = kernel[labels[2].index("i")]
    count = 2 * output[labels[3].index("b")] * output[labels[3].index("f")] * channels
    window = dict(re.findall(r"(\w+)=([^\s}]+)", instruction.attribute("window")))
    for number in range(len(output) - 2):
        place = str(number)
        numbers = {name: value.split("x")[number] for name, value in window.items()}
        count *= count_products(
            inputs[labels[1].index(place)],
            kernel[labels[2].index(place)],
            output[labels[3].index(place)],
            numbers,
        )
    return count


def _library_call(instruction: hlo.Instruction, program: hlo.Program) -> int:
    """Matrix products that XLA delegates to a library: cuBLAS on GPU, oneDNN on CPU."""
    if not re.search(r'custom_call_target="[^"]*(gemm|matmul)', instruction.rest, re.IGNORECASE):
        return 0
    left = program.shapes[instruction.operands[0]][0].dimensions
    named = re.search(r'"lhs_contracting_dimensions":\[([^\]]*)\]', instruction.rest)
    contracted = [int(n) for n in re.findall(r"\d+", named[1])] if named else [len(left) - 1]
    return 2 * math.prod(instruction.shapes[0].dimensions) * math.prod(left[i] for i in contracted)
