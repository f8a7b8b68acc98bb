"""Splits an optimizer into one jaxpr for each leaf, and finds the leaves whose layers are independent.

No values are computed. The jaxprs of `init` and `update` are sliced by what each result depends on. Leaves
may depend on each other through totals, such as a global norm (`sharded_totals.py`).
"""

import itertools
import math
from typing import Any, NamedTuple

import jax
import optax
from jax.core import Tracer

from jaxdist.algorithms.optax_tools.elementwise import STRUCTURE_ERRORS, traced
from jaxdist.algorithms.optax_tools.sharded_totals import Separated, Total, separate_totals
from jaxdist.errors import Refused
from jaxdist.jaxprs import ClosedJaxpr, Literal
from jaxdist.jaxprs.editing import Cut, opened, rebuilt, slicer
from jaxdist.jaxprs.table import BY_LAYER, MOVES, is_elementwise, is_known, name_of
from jaxdist.jaxprs.traversal import equations, interpret, nested, variables_read
from jaxdist.type_aliases import PyTree
from jaxdist.utils.keys import as_numpy


class Part(NamedTuple):
    """The optimizer for one leaf, or for the state that belongs to no leaf, such as counts.

    With n leaves, `init` has the arguments x_0 to x_(n-1). `update` has these, then the gradients, the loss,
    the leaves of the state, the totals, and the scalars that are computed from totals.

    Attributes:
      state: the indices of its state leaves among all leaves of the state.
      init: computes these state leaves.
      update: computes the update of the parameter leaf, if there is one, and the new state leaves.
      operands: by the index of each total of the leaf, the jaxpr that computes its operand.
    """

    state: list[int]
    init: Cut
    update: Cut
    operands: dict[int, Cut]

    def cuts(self) -> list[Cut]:
        """The jaxprs of this part: its `init`, its `update`, and the operand of each total."""
        return [self.init, self.update, *self.operands.values()]


class Parts(NamedTuple):
    """An optimizer that is split by leaf.

    Attributes:
      leaves: a `Part` for each leaf of the parameters.
      common: the `Part` for the state that belongs to no leaf.
      state: the shapes of the whole state.
      totals: the reductions through which leaves depend on each other.
      scalars: computes the scalars that derive from totals, once for all leaves.
    """

    leaves: list[Part]
    common: Part
    state: PyTree
    totals: list[Total]
    scalars: Cut

    def with_totals(self, common: dict[int, Any], totals: list[jax.Array]) -> dict[int, Any]:
        """Adds the totals, and the scalars derived from them, to the arguments that belong to no leaf."""
        first = 2 * len(self.leaves) + 1 + len(jax.tree.leaves(self.state))
        common = common | dict(enumerate(totals, first))
        return common | dict(enumerate(self.scalars(common), first + len(totals)))


def split_by_leaf(inner: optax.GradientTransformation, like: PyTree) -> Parts:
    """Splits an optimizer by leaf, for parameters of these shapes.

    Raises:
      Refused: it combines leaves in another way than through totals.
    """
    optimizer = traced(inner, like)
    parts = _parts(Separated(optimizer, [], []))
    if not isinstance(parts, Parts):
        parts = _parts(separate_totals(optimizer, every=False))
    if isinstance(parts, Parts):
        return parts
    paths = [jax.tree_util.keystr(path) for path, _ in jax.tree_util.tree_leaves_with_path(like)]
    raise Refused(
        "jd.sharded_all_reduce runs inner on one leaf at a time, and this optimizer combines "
        f"params{paths[parts[0]]} and params{paths[parts[1]]}; expected that leaves meet only in its update, "
        "after each is reduced to a scalar by jnp.sum, max, min, all or any, as in "
        "optax.clip_by_global_norm; write it that way, or jd.all_reduce(optimizer)"
    )


def _parts(apart: Separated) -> Parts | list[int]:
    """Splits an optimizer by leaf; if that is impossible, returns some leaves that it combines."""
    optimizer, totals = apart.optimizer, apart.totals
    n, size = len(optimizer.shapes), len(jax.tree.leaves(optimizer.state))
    scalars = slicer(rebuilt(optimizer.update, outvars=apart.scalars))(range(len(apart.scalars)))
    init, update = slicer(optimizer.init), slicer(opened(optimizer.update, apart.scalars))
    reads = []
    for i in range(n + size + len(totals)):
        reads.append(update([i]).reads)
        # Stop early: if an optimizer combines all leaves, every slice is as large as the whole jaxpr.
        if len(joined := {k % n for k in reads[i] if k < 2 * n}) > 1:
            return sorted(joined)
    # The leaves that each result depends on, through any number of steps.
    owners = [{i} for i in range(n)] + [{*init([i]).reads} for i in range(size)]
    owners += [{x.leaf} for x in totals]
    while True:
        of_argument = [*({i % n} for i in range(2 * n)), set(), *owners[n : n + size]]
        more = [
            x.union(*(of_argument[i] for i in read if i < len(of_argument)))
            for x, read in zip(owners, reads, strict=True)
        ]
        if more == owners:
            break
        owners = more
    if several := next((sorted(x) for x in owners if len(x) > 1), None):
        return several

    def part(leaf: set[int]) -> Part:
        mine = [i for i in range(size) if owners[n + i] == leaf]
        operands = {k: update([n + size + k]) for k, x in enumerate(totals) if x.leaf in leaf}
        return Part(mine, init(mine), update([*leaf, *(n + i for i in mine)]), operands)

    return Parts([part({i}) for i in range(n)], part(set()), optimizer.state, totals, scalars)


def kind_of(parts: Parts, leaf: int) -> Any:
    """A hashable key that is equal for leaves that the same jaxpr can update."""
    part, n = parts.leaves[leaf], len(parts.leaves)
    mine = [leaf, n + leaf, *(2 * n + 1 + i for i in part.state)]
    programs = [
        (str(cut.program), *(-1 - mine.index(i) if i in mine else i for i in cut.reads))
        for cut in part.cuts()
    ]
    return *programs, *(parts.totals[k]._replace(leaf=0) for k in part.operands), signature(part)


def signature(part: Part) -> tuple[Any, ...]:
    """The operations and constants of a part, which identify its computation independently of shapes."""
    return *part.state, *(x for cut in part.cuts() for x in _computed(cut.program))


def common_signature(parts: Parts) -> tuple[Any, ...]:
    """`signature` for everything that belongs to no leaf."""
    return signature(parts.common), *parts.totals, *_computed(parts.scalars.program)


def _computed(program: ClosedJaxpr) -> list[Any]:
    """The operations of a program, and the constants that it uses, at any depth."""
    made = []

    def apply(equation: Any, operands: list[Any]) -> list[None]:
        if (name := name_of(equation)) not in MOVES:
            made.append((name, *(x for x in equation.params.values() if type(x) is int)))
        made.extend(_bits(x) for x in operands if x is not None)
        made.extend(x for inside in nested(equation) for x in _computed(inside))
        return [None] * len(equation.outvars)

    results = interpret(program, [None] * len(program.in_avals), apply, lambda x, _: x)
    return made + [_bits(x) for x in results if x is not None]


def _bits(value: Any) -> Any:
    # A tracer is a learning rate under `jax.vmap`.
    return id(value) if isinstance(value, Tracer) else as_numpy(value).tobytes()


def by_layer(inner: optax.GradientTransformation, like: PyTree, whole: Parts) -> list[bool]:
    """For each leaf, whether the optimizer treats all positions of its leading axis independently and alike.

    The optimizer is traced with a unique prime length for that axis, so that the axis can be followed through
    the jaxpr. The answer is False for anything that the analysis does not understand.

    >>> like = [jax.ShapeDtypeStruct((4, 3), "float32")]
    >>> optimizers = optax.adam(0.1), optax.lamb(0.1)
    >>> [by_layer(optimizer, like, split_by_leaf(optimizer, like)) for optimizer in optimizers]
    [[True], [False]]
    """
    leaves, n = jax.tree.leaves(like), len(whole.leaves)
    sizes = math.prod({size for x in leaves for size in x.shape if size})
    primes = (p for p in itertools.count(1009) if all(p % k for k in range(2, p)))
    mark = next(p for p in primes if sizes % p)
    marked = jax.tree.map(lambda x: x.update(shape=(mark, *x.shape[1:])) if x.ndim else x, like)
    try:
        parts = split_by_leaf(inner, marked)
    except STRUCTURE_ERRORS:  # the optimizer works only for certain shapes
        return [False] * n
    # State that is computed from a shape alone, such as 1 / fan_in, would be wrong for a block of layers.
    if common_signature(parts) != common_signature(whole):
        return [False] * n

    def is_by_layer(i: int, part: Part) -> bool:
        mine = {i, n + i, *(2 * n + 1 + k for k in part.state)}
        for cut in part.cuts():
            jaxpr = cut.program.jaxpr
            foreign = [x for x, k in zip(jaxpr.invars, cut.reads, strict=True) if k not in mine]
            used = variables_read(cut.program)
            if (
                any(_layer_axes(x, mark) for x in used & {*foreign, *jaxpr.constvars})
                or any(x.aval.shape[:1] != (mark,) for x in jaxpr.outvars)
                or not all(_keeps_layers_apart(each, mark) for each in equations(jaxpr))
            ):
                return False
        return signature(part) == signature(whole.leaves[i])

    return [bool(leaves[i].size) and is_by_layer(i, part) for i, part in enumerate(parts.leaves)]


def _keeps_layers_apart(equation: Any, mark: int) -> bool:
    """Whether an operation keeps layers independent; they lie on an axis whose length `mark` divides."""
    name = equation.primitive.name
    given, made = (
        [x for x in side if _layer_axes(x, mark)] for side in (equation.invars, equation.outvars)
    )
    if any(isinstance(x, Literal) for x in given):
        return False
    if nested(equation) and is_known(equation):
        # The caller checks the nested equations one by one.
        return equation.params.get("length", 1) % mark != 0
    if not given:
        return not made or (name == "broadcast_in_dim" and len(_layer_axes(made[0], mark)) == 1)
    if name not in BY_LAYER and not is_elementwise(equation):
        return False
    if any(len(_layer_axes(x, mark)) != 1 for x in (*given, *equation.outvars)):
        return False
    shapes = [(x.aval.shape, *_layer_axes(x, mark)) for x in (*given, *made)]
    if name == "reshape":  # it may merge the layers with later axes, and split them again
        before = {math.prod(shape[:axis]) for shape, axis in shapes}
        return len(before) == 1 and equation.params.get("dimensions") is None
    return len({shape[axis] for shape, axis in shapes}) == 1


def _layer_axes(x: Any, mark: int) -> list[int]:
    return [
        axis for axis, size in enumerate(getattr(x.aval, "shape", ())) if size and size % mark == 0
    ]
