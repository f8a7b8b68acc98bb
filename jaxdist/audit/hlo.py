"""Parses optimized HLO text."""

import itertools
import math
import re
from collections.abc import Iterator
from typing import NamedTuple

from jaxdist.errors import Refused

# Bits per element, by HLO type name.
BITS = {
    "pred": 8, "s2": 2, "u2": 2, "s4": 4, "u4": 4, "s8": 8, "u8": 8, "s16": 16, "u16": 16,
    "s32": 32, "u32": 32, "s64": 64, "u64": 64, "f16": 16, "bf16": 16, "f32": 32, "f64": 64,
    "c64": 64, "c128": 128,
}  # fmt: skip
# Suffixes of the two halves of an asynchronous operation.
START, DONE = "-start", "-done"


class Shape(NamedTuple):
    """One array of an instruction's result.

    >>> Shape("bf16", (4, 8)).bytes
    64
    """

    dtype: str
    dimensions: tuple[int, ...]

    @property
    def bytes(self) -> int:
        """Size in bytes, without padding."""
        bits = BITS.get(self.dtype, 8 if self.dtype.startswith("f8") else 4)
        return -(-math.prod(self.dimensions) * bits // 8)


class Instruction(NamedTuple):
    """One line of a computation.

    Attributes:
      name: name of the instruction, unique in the program.
      shapes: the arrays of its result; several for a tuple.
      opcode: the operation, for example `fusion`.
      operands: names of its operands, in order.
      arguments: the text between its parentheses, for example the value of a constant.
      rest: its attributes, as text.
    """

    name: str
    shapes: tuple[Shape, ...]
    opcode: str
    operands: tuple[str, ...]
    arguments: str
    rest: str

    def attribute(self, name: str) -> str:
        """The value of an attribute, as text; empty if there is none."""
        match = re.search(rf"(?:^|[\s,]){name}=", self.rest)
        if not match:
            return ""
        begin = match.end()
        return self.rest[begin : _closing(self.rest, begin)]

    @property
    def cycles(self) -> int:
        """XLA's estimate of the cycles, which only the TPU backend gives; else 0."""
        match = re.search(r'"estimated_cycles":"(\d+)"', self.rest)
        return int(match[1]) if match else 0


class Program(NamedTuple):
    """A compiled program.

    Attributes:
      computations: by name, the instructions in the order of the text, which is the schedule if there is one.
      entry: name of the entry computation.
      shapes: by instruction name, the shapes of the result.
    """

    computations: dict[str, list[Instruction]]
    entry: str
    shapes: dict[str, tuple[Shape, ...]]


def parse(text: str) -> Program:
    """Parses the result of `compiled.as_text()`.

    Args:
      text: optimized HLO for CPU, TPU or GPU.

    Raises:
      Refused: the text has no entry computation.

    Example:
      >>> program = parse('''HloModule m
      ... ENTRY %main (a: f32[2,3]) -> f32[3,2] {
      ...   %a = f32[2,3]{1,0} parameter(0)
      ...   ROOT %t = f32[3,2]{1,0} transpose(%a), dimensions={1,0}
      ... }''')
      >>> [(x.name, x.opcode, x.shapes[0].bytes) for x in program.computations["main"]]
      [('a', 'parameter', 24), ('t', 'transpose', 24)]
    """
    lines: dict[str, list[str]] = {}
    entry, current = "", None
    for line in text.splitlines():
        head = re.match(r"^(ENTRY )?%?([\w.\-]+) \(.*\{\s*$", line)
        if head:
            current = lines.setdefault(head[2], [])
            entry = head[2] if head[1] else entry
        elif line.rstrip() == "}":
            current = None
        elif current is not None and re.match(r"\s+(ROOT )?%?[\w.\-]+ = ", line):
            current.append(line)
        elif current:  # the attributes of a Pallas kernel have several lines
            current[-1] += line
    if not entry:
        raise Refused("the text has no ENTRY computation; give compiled.as_text()")
    computations = {name: [*map(_instruction, block)] for name, block in lines.items()}
    shapes = {
        instruction.name: instruction.shapes
        for block in computations.values()
        for instruction in block
    }
    return Program(computations, entry, shapes)


def _instruction(line: str) -> Instruction:
    name, text = line.strip().removeprefix("ROOT ").split(" = ", 1)
    text = re.sub(r"/\*.*?\*/", "", text)
    end = _closing(text, 0, stop=" ")
    kind = text[:end]
    opcode, _, rest = text[end:].strip().partition("(")
    close = _closing(rest, 0, stop=")")
    # The name of an operand may follow its type.
    arguments = rest[:close]
    operands = tuple(re.findall(r"%([\w.\-]+)", arguments))
    return Instruction(
        name.lstrip("%"), _shapes(kind), opcode, operands, arguments, rest[close + 1 :]
    )


def _shapes(text: str) -> tuple[Shape, ...]:
    plain = re.sub(r"\{[^{}]*\}", "", text)  # layouts
    arrays = re.findall(r"\b([a-z]+\d*[a-z0-9]*)\[([\d,<=]*)\]", plain)
    return tuple(
        Shape(dtype, tuple(int(n.lstrip("<=")) for n in dims.split(",") if n))
        for dtype, dims in arrays
    )


def _closing(text: str, begin: int, *, stop: str = ",") -> int:
    """The index of the first `stop` outside brackets and quotes."""
    depth, quoted = 0, False
    for i in range(begin, len(text)):
        c = text[i]
        if c == '"' and text[i - 1] != "\\":
            quoted = not quoted
        elif quoted:
            continue
        elif depth == 0 and c == stop:
            return i
        elif c in "([{":
            depth += 1
        elif c in ")]}":
            depth -= 1
    return len(text)


class Visit(NamedTuple):
    """One instruction with the context in which it runs.

    Attributes:
      instruction: the instruction.
      block: the computation that contains it.
      place: its index in `block`.
      times: number of executions per step, including loop iterations.
      branch: the enclosing branches of conditionals, outermost first.
      wrapper: the enclosing asynchronous start operation, as its block and index; None: there is none.
    """

    instruction: Instruction
    block: list[Instruction]
    place: int
    times: int
    branch: tuple[str, ...]
    wrapper: tuple[list[Instruction], int] | None


def walk(program: Program) -> Iterator[Visit]:
    """Yields every instruction that a step may execute.

    A conditional yields the instructions of all its branches. A loop yields its body once, with `times`
    multiplied by its trip count; if it may not run at all, its body is a branch with a number of its own.
    """
    skipped = itertools.count(1)

    def block(name: str, times: int, branch: tuple[str, ...], wrapper) -> Iterator[Visit]:
        instructions = program.computations[name]
        for place, instruction in enumerate(instructions):
            yield Visit(instruction, instructions, place, times, branch, wrapper)
            inside = wrapper
            if instruction.opcode.endswith(START):
                inside = instructions, place
            if instruction.opcode == "while":
                body, case = _name(instruction, "body"), branch
                if may_be_skipped(program, instruction):
                    case = (*branch, f"case {next(skipped)}")
                yield from block(body, times * trips(program, instruction), case, inside)
            elif instruction.opcode == "conditional":
                for number, computation in enumerate(branches(instruction)):
                    yield from block(computation, times, (*branch, f"case {number}"), inside)
            elif instruction.opcode in ("fusion", "call", "async-start", "call-start"):
                called = _name(instruction, "calls") or _name(instruction, "to_apply")
                if called in program.computations:
                    yield from block(called, times, branch, inside)

    yield from block(program.entry, 1, (), None)


def may_be_skipped(program: Program, loop: Instruction) -> bool:
    """Whether the condition of a `while` is a flag in its carry, as in `algorithms.periodic.when`."""
    return program.computations[_name(loop, "condition")][-1].opcode == "get-tuple-element"


def trips(program: Program, loop: Instruction) -> int:
    """The trip count of a `while`, from XLA's annotation or the comparison in its condition; 1 if unknown."""
    known = re.search(r'"known_trip_count":\{"n":"(\d+)"', loop.rest)
    if known:
        return int(known[1])
    condition = program.computations.get(_name(loop, "condition"), [])
    limits = {
        instruction.name: int(instruction.arguments)
        for instruction in condition
        if instruction.opcode == "constant" and re.fullmatch(r"\d+", instruction.arguments)
    }
    for instruction in condition:
        below = instruction.opcode == "compare" and instruction.attribute("direction") == "LT"
        if below and instruction.operands[-1] in limits:
            counter = next(x for x in condition if x.name == instruction.operands[0])
            by = _increment(program.computations[_name(loop, "body")], counter)
            return max(math.ceil(limits[instruction.operands[-1]] / by), 1)
    # Some backends compare inside a fusion. If the condition has a single constant, it is the bound.
    return max(next(iter(limits.values())), 1) if len(limits) == 1 else 1


def assume_trips(program: Program, name: re.Pattern[str], count: int) -> Program:
    """Gives a trip count to the loops whose attributes match a pattern."""

    def annotate(instruction: Instruction) -> Instruction:
        if instruction.opcode != "while" or not name.search(instruction.rest):
            return instruction
        return instruction._replace(
            rest=f'{instruction.rest}, "known_trip_count":{{"n":"{count}"}}'
        )

    computations = {key: list(map(annotate, body)) for key, body in program.computations.items()}
    return program._replace(computations=computations)


def _increment(body: list[Instruction], counter: Instruction) -> int:
    """What an iteration adds to the counter of its loop: more than 1 if XLA has unrolled the body."""
    named = {instruction.name: instruction for instruction in body}
    if counter.opcode == "get-tuple-element" and body[-1].opcode == "tuple":
        result = named[body[-1].operands[int(counter.attribute("index"))]]
        terms = [named[name] for name in result.operands]
        constants = [int(term.arguments) for term in terms if term.opcode == "constant"]
        if result.opcode == "add" and constants:
            return constants[0]
    return 1


def branches(conditional: Instruction) -> list[str]:
    """The branch computations of a conditional; for a boolean predicate, false comes first."""
    listed = conditional.attribute("branch_computations")
    if listed:
        return re.findall(r"%?([\w.\-]+)", listed)
    return [_name(conditional, "false_computation"), _name(conditional, "true_computation")]


def _name(instruction: Instruction, attribute: str) -> str:
    return instruction.attribute(attribute).lstrip("%")
