"""Takes an optax rule apart into a program for each leaf, and finds the leaves whose layers are independent.

No values are computed. The jaxprs of `init` and `update` are cut by what each result depends on.
"""

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.extend.core import ClosedJaxpr, Literal, jaxpr_as_fun, jaxprs_in_params

from jaxdist.algorithms import extra_arguments
from jaxdist.algorithms.elementwise import MOVES, UNFIT, is_elementwise
from jaxdist.algorithms.jaxprs import pruned, with_equations
from jaxdist.errors import Refused

PyTree = Any

# If these keep an axis of their operand, they treat each position along it alone, and all alike.
OPERATIONS = """
    broadcast_in_dim reshape squeeze transpose slice split concatenate dot_general reduce_sum
    reduce_max reduce_min reduce_and reduce_or eigh qr svd cholesky triangular_solve
"""
BY_LAYER = frozenset(OPERATIONS.split())


class Cut(NamedTuple):
    """The part of a program that computes some results.

    Attributes:
      program: it takes only the arguments that it reads.
      reads: the indices of these among all arguments.
    """

    program: ClosedJaxpr
    reads: list[int]

    def __call__(self, arguments: dict[int, jax.Array]) -> list[jax.Array]:
        """The results, from arguments by their index."""
        return jaxpr_as_fun(self.program)(*(arguments[i] for i in self.reads))


class Part(NamedTuple):
    """The rule for one leaf, or for the state that belongs to none, such as counts.

    With n leaves, `init` has the arguments x_0 to x_(n-1). `update` has these, then the gradients, the loss,
    and the leaves of the state.

    Attributes:
      state: the indices of its leaves among those of the state.
      init: -> these leaves.
      update: -> the update of the leaf, if there is one, and these leaves.
    """

    state: list[int]
    init: Cut
    update: Cut


class Parts(NamedTuple):
    """A rule, taken apart.

    Attributes:
      leaves: a `Part` for each leaf of the parameters.
      common: the rest.
      state: the shapes of the whole state.
    """

    leaves: list[Part]
    common: Part
    state: PyTree


def taken_apart(inner: optax.GradientTransformation, like: PyTree) -> Parts:
    """The parts of a rule for parameters of these shapes.

    Raises:
      Refused: it looks across leaves.
    """
    n, state = len(jax.tree.leaves(like)), jax.eval_shape(inner.init, like)

    def step(x: PyTree, g: PyTree, value: jax.Array, state: PyTree) -> PyTree:
        return extra_arguments.update(inner, g, state, x, value=value, objective=None)

    init = _cutting(jax.make_jaxpr(inner.init)(like))
    update = _cutting(jax.make_jaxpr(step)(like, like, jnp.zeros(()), state))
    size = len(jax.tree.leaves(state))
    reads = [update([i]).reads for i in range(n + size)]
    # The leaves that each result depends on, through any number of steps.
    owners = [{i} for i in range(n)] + [{*init([i]).reads} for i in range(size)]
    while True:
        of_argument = [*({i % n} for i in range(2 * n)), set(), *owners[n:]]
        more = [
            x.union(*(of_argument[i] for i in read)) for x, read in zip(owners, reads, strict=True)
        ]
        if more == owners:
            break
        owners = more
    if several := next((sorted(x) for x in owners if len(x) > 1), None):
        paths = [
            jax.tree_util.keystr(path) for path, _ in jax.tree_util.tree_leaves_with_path(like)
        ]
        raise Refused(
            'jd.sharded_all_reduce(unit="leaf") runs inner on one leaf at a time, and this optimizer '
            f"combines params{paths[several[0]]} and params{paths[several[1]]}, as "
            "optax.clip_by_global_norm and optax.apply_if_finite do; write optax.clip for a limit, or "
            "jd.all_reduce(optimizer)"
        )

    def part(leaf: set[int]) -> Part:
        mine = [i for i in range(size) if owners[n + i] == leaf]
        return Part(mine, init(mine), update([*leaf, *(n + i for i in mine)]))

    return Parts([part({i}) for i in range(n)], part(set()), state)


def _cutting(program: ClosedJaxpr) -> Callable[[Sequence[int]], Cut]:
    """Makes `cut(results)`, whose time grows with the part and not with the whole program."""
    jaxpr = program.jaxpr
    makers = {x: i for i, equation in enumerate(jaxpr.eqns) for x in equation.outvars}

    def cut(results: Sequence[int]) -> Cut:
        needed, waiting = set(), [jaxpr.outvars[i] for i in results]
        while waiting:
            x = waiting.pop()
            if not isinstance(x, Literal) and x in makers and makers[x] not in needed:
                needed.add(makers[x])
                waiting += jaxpr.eqns[makers[x]].invars
        some = with_equations(program, lambda equations: [equations[i] for i in sorted(needed)])
        smaller, used = pruned(some, [i in results for i in range(len(jaxpr.outvars))])
        return Cut(smaller, [i for i, is_used in enumerate(used) if is_used])

    return cut


def kind_of(parts: Parts, leaf: int) -> Any:
    """A value that is equal for leaves that one program can update."""
    part, n = parts.leaves[leaf], len(parts.leaves)
    mine = [leaf, n + leaf, *(2 * n + 1 + i for i in part.state)]
    return tuple(
        (str(cut.program), *(-1 - mine.index(i) if i in mine else i for i in cut.reads))
        for cut in (part.init, part.update)
    ), numbers(part)


def numbers(part: Part) -> tuple[Any, ...]:
    """What a part computes, whatever the shapes are: its operations and constants."""

    def of(equation: Any) -> Iterator[Any]:
        if equation.primitive.name not in MOVES:
            yield equation.primitive.name, *(x for x in equation.params.values() if type(x) is int)
        yield from (np.asarray(x.val).tobytes() for x in equation.invars if isinstance(x, Literal))

    cuts = part.init, part.update
    return tuple(x for cut in cuts for each in _equations(cut.program.jaxpr) for x in of(each))


def _equations(jaxpr: Any) -> Iterator[Any]:
    for equation in jaxpr.eqns:
        yield equation
        for inside in jaxprs_in_params(equation.params):
            yield from _equations(inside)


def by_layer(inner: optax.GradientTransformation, like: PyTree, whole: Parts) -> list[bool]:
    """For each leaf, whether the rule treats every position along its leading axis alone, and all alike.

    The rule is traced with a length of that axis which no other has, so that it can be followed through the
    program. The answer is no for whatever is not understood.

    >>> like = [jax.ShapeDtypeStruct((4, 3), jnp.float32)]
    >>> [by_layer(rule, like, taken_apart(rule, like)) for rule in (optax.adam(0.1), optax.lamb(0.1))]
    [[True], [False]]
    """
    leaves, n = jax.tree.leaves(like), len(whole.leaves)
    sizes = math.prod({size for x in leaves for size in x.shape if size})
    primes = (p for p in itertools.count(1009) if all(p % k for k in range(2, p)))
    mark = next(p for p in primes if sizes % p)
    marked = jax.tree.map(lambda x: x.update(shape=(mark, *x.shape[1:])) if x.ndim else x, like)
    try:
        parts = taken_apart(inner, marked)
    except UNFIT:  # it is made for certain shapes
        return [False] * n
    # State that is computed from a shape alone, such as 1 / fan_in, would be that of a block of layers.
    if _scalar_constants(parts.common.init) != _scalar_constants(whole.common.init):
        return [False] * n

    def is_by_layer(i: int, part: Part) -> bool:
        mine = {i, n + i, *(2 * n + 1 + k for k in part.state)}
        for cut in (part.init, part.update):
            jaxpr = cut.program.jaxpr
            foreign = [x for x, k in zip(jaxpr.invars, cut.reads, strict=True) if k not in mine]
            used = {x for each in jaxpr.eqns for x in each.invars if not isinstance(x, Literal)}
            if (
                any(_marked(x, mark) for x in used & {*foreign, *jaxpr.constvars})
                or any(x.aval.shape[:1] != (mark,) for x in jaxpr.outvars)
                or not all(_keeps(each, mark) for each in _equations(jaxpr))
            ):
                return False
        return part.state == whole.leaves[i].state and numbers(part) == numbers(whole.leaves[i])

    return [bool(leaves[i].size) and is_by_layer(i, part) for i, part in enumerate(parts.leaves)]


def _scalar_constants(cut: Cut) -> list[bytes]:
    """The single numbers that a program holds as constants, also in its operations and results."""
    jaxpr = cut.program.jaxpr
    atoms = [*jaxpr.outvars, *(x for equation in _equations(jaxpr) for x in equation.invars)]
    values = [x.val for x in atoms if isinstance(x, Literal)]
    return [np.asarray(x).tobytes() for x in values if not np.ndim(x)]


def _keeps(equation: Any, mark: int) -> bool:
    """Whether an operation keeps the layers apart: those of an axis whose length is a multiple of `mark`."""
    name = equation.primitive.name
    given, made = (
        [x for x in side if _marked(x, mark)] for side in (equation.invars, equation.outvars)
    )
    if any(isinstance(x, Literal) for x in given):
        return False
    if any(True for _ in jaxprs_in_params(equation.params)):
        # Its operations are looked at one by one.
        return equation.params.get("length", 1) % mark != 0
    if not given:
        return not made or (name == "broadcast_in_dim" and len(_marked(made[0], mark)) == 1)
    if name not in BY_LAYER and not is_elementwise(equation):
        return False
    if any(len(_marked(x, mark)) != 1 for x in (*given, *equation.outvars)):
        return False
    shapes = [(x.aval.shape, *_marked(x, mark)) for x in (*given, *made)]
    if name == "reshape":  # it may join the layers with later axes, and part them again
        before = {math.prod(shape[:axis]) for shape, axis in shapes}
        return len(before) == 1 and equation.params.get("dimensions") is None
    return len({shape[axis] for shape, axis in shapes}) == 1


def _marked(x: Any, mark: int) -> list[int]:
    return [
        axis for axis, size in enumerate(getattr(x.aval, "shape", ())) if size and size % mark == 0
    ]
