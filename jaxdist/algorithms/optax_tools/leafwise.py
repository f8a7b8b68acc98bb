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

from jaxdist.algorithms.optax_tools.elementwise import STRUCTURE_ERRORS, trace_optimizer
from jaxdist.algorithms.optax_tools.sharded_totals import Separated, Total, separate_totals
from jaxdist.errors import Refused
from jaxdist.jaxprs import Jaxpr, Literal, list_output_types
from jaxdist.jaxprs.editing import Cut, expose_variables, make_slicer, replace_fields
from jaxdist.jaxprs.table import BY_LAYER, MOVES, get_primitive_name, is_elementwise, is_known
from jaxdist.jaxprs.traversal import (
    find_read_variables,
    interpret,
    list_nested_jaxprs,
    walk_equations,
)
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

    @property
    def loss_argument(self) -> int:
        """The index of the loss among the arguments of `update`."""
        return 2 * len(self.leaves)

    def state_arguments(self, part: Part) -> list[int]:
        """The indices of the state leaves of a part among the arguments of `update`."""
        return [self.loss_argument + 1 + k for k in part.state]

    def leaf_arguments(self, leaf: int) -> list[int]:
        """The indices of a parameter leaf, its gradient and its state among the arguments of `update`."""
        return [leaf, len(self.leaves) + leaf, *self.state_arguments(self.leaves[leaf])]

    def with_totals(self, common: dict[int, Any], totals: list[jax.Array]) -> dict[int, Any]:
        """Adds the totals, and the scalars derived from them, to the arguments that belong to no leaf."""
        first_total = self.loss_argument + 1 + len(jax.tree.leaves(self.state))
        common = common | dict(enumerate(totals, first_total))
        return common | dict(enumerate(self.scalars(common), first_total + len(totals)))


def split_by_leaf(inner: optax.GradientTransformation, like: PyTree) -> Parts:
    """Splits an optimizer by leaf, for parameters of these shapes.

    Raises:
      Refused: it combines leaves in another way than through totals.
    """
    optimizer = trace_optimizer(inner, like)
    parts = _try_split(Separated(optimizer, [], []))
    if not isinstance(parts, Parts):
        parts = _try_split(separate_totals(optimizer, every=False))
    if isinstance(parts, Parts):
        return parts

    paths = [jax.tree_util.keystr(path) for path, _ in jax.tree_util.tree_leaves_with_path(like)]
    raise Refused(
        "jd.sharded_all_reduce runs inner on one leaf at a time, and this optimizer combines "
        f"params{paths[parts[0]]} and params{paths[parts[1]]}; expected that leaves meet only in its update, "
        "after each is reduced to a scalar by jnp.sum, max, min, all or any, as in "
        "optax.clip_by_global_norm; write it that way, or jd.all_reduce(optimizer)"
    )


def _try_split(separated: Separated) -> Parts | list[int]:
    """Splits an optimizer by leaf; if that is impossible, returns some leaves that it combines."""
    optimizer, totals, scalar_variables = separated
    n = len(optimizer.shapes)
    state_count = len(jax.tree.leaves(optimizer.state))
    slice_scalars = make_slicer(replace_fields(optimizer.update, outvars=scalar_variables))
    scalars = slice_scalars(range(len(scalar_variables)))
    slice_init = make_slicer(optimizer.init)
    slice_update = make_slicer(expose_variables(optimizer.update, scalar_variables))

    # The results of `update` are n updates, the new state, and the operands of the totals.
    first_operand = n + state_count
    reads = []
    for i in range(first_operand + len(totals)):
        reads.append(slice_update([i]).reads)
        # Stop early: if an optimizer combines all leaves, every slice is as large as the whole jaxpr.
        leaves_read = {k % n for k in reads[i] if k < 2 * n}
        if len(leaves_read) > 1:
            return sorted(leaves_read)

    owners = [{i} for i in range(n)]
    owners += [set(slice_init([i]).reads) for i in range(state_count)]
    owners += [{total.leaf} for total in totals]
    owners = _propagate_owners(owners, reads, n, state_count)
    for leaves in owners:
        if len(leaves) > 1:
            return sorted(leaves)

    def make_part(leaf: set[int]) -> Part:
        state = [i for i in range(state_count) if owners[n + i] == leaf]
        operands = {
            k: slice_update([first_operand + k])
            for k, total in enumerate(totals)
            if total.leaf in leaf
        }
        results = [*leaf, *(n + i for i in state)]
        return Part(state, slice_init(state), slice_update(results), operands)

    leaf_parts = [make_part({i}) for i in range(n)]
    return Parts(leaf_parts, make_part(set()), optimizer.state, totals, scalars)


def _propagate_owners(
    owners: list[set[int]], reads: list[list[int]], n: int, state_count: int
) -> list[set[int]]:
    """Which of the n leaves each result of `update` depends on, through any number of steps."""
    param_owners = [{i} for i in range(n)]
    while True:
        # The arguments are the parameters, the gradients, the loss and the state. Totals have no owner.
        argument_owners = [*param_owners, *param_owners, set(), *owners[n : n + state_count]]
        new_owners = []
        for leaves, arguments in zip(owners, reads, strict=True):
            inherited = [argument_owners[i] for i in arguments if i < len(argument_owners)]
            new_owners.append(leaves.union(*inherited))
        if new_owners == owners:
            return owners
        owners = new_owners


def classify_leaf(parts: Parts, leaf: int) -> tuple[Any, ...]:
    """A hashable key that is equal for leaves that the same jaxpr can update."""
    part = parts.leaves[leaf]
    # A leaf's own arguments get the numbers -1, -2, ..., which are the same for all leaves.
    renumbered = {i: -1 - position for position, i in enumerate(parts.leaf_arguments(leaf))}
    programs = []
    for cut in part.cuts():
        arguments = [renumbered.get(i, i) for i in cut.reads]
        programs.append((str(cut.program), *arguments))

    totals = [parts.totals[k]._replace(leaf=0) for k in part.operands]
    return *programs, *totals, signature(part)


def signature(part: Part) -> tuple[Any, ...]:
    """The operations and constants of a part, which identify its computation independently of shapes."""
    operations = []
    for cut in part.cuts():
        operations += _list_operations(cut.program)
    return *part.state, *operations


def common_signature(parts: Parts) -> tuple[Any, ...]:
    """`signature` for everything that belongs to no leaf."""
    return signature(parts.common), *parts.totals, *_list_operations(parts.scalars.program)


def _list_operations(program: Jaxpr) -> list[Any]:
    """The operations of a program, and the constants that it uses, at any depth."""
    operations = []

    def record(equation: Any, operands: list[Any]) -> list[None]:
        name = get_primitive_name(equation)
        if name not in MOVES:
            operations.append((name, *(x for x in equation.params.values() if type(x) is int)))
        operations.extend(_bits(x) for x in operands if x is not None)
        for subprogram in list_nested_jaxprs(equation):
            operations.extend(_list_operations(subprogram))
        return [None] * len(equation.outvars)

    results = interpret(program, [None] * len(program.in_avals), record, lambda x, _: x)
    return operations + [_bits(x) for x in results if x is not None]


def _bits(value: Any) -> Any:
    # A tracer is a learning rate under `jax.vmap`.
    return id(value) if isinstance(value, Tracer) else as_numpy(value).tobytes()


def find_layered_leaves(
    inner: optax.GradientTransformation, like: PyTree, whole: Parts
) -> list[bool]:
    """For each leaf, whether the optimizer treats all positions of its leading axis independently and alike.

    The optimizer is traced with a unique prime length for that axis, so that the axis can be followed through
    the jaxpr. The answer is False for anything that the analysis does not understand.

    >>> like = [jax.ShapeDtypeStruct((4, 3), "float32")]
    >>> optimizers = optax.adam(0.1), optax.lamb(0.1)
    >>> [find_layered_leaves(optimizer, like, split_by_leaf(optimizer, like)) for optimizer in optimizers]
    [[True], [False]]
    """
    leaves = jax.tree.leaves(like)
    n = len(whole.leaves)
    mark = _find_unused_prime(leaves)
    marked = jax.tree.map(lambda x: x.update(shape=(mark, *x.shape[1:])) if x.ndim else x, like)
    try:
        parts = split_by_leaf(inner, marked)
    except STRUCTURE_ERRORS:  # the optimizer works only for certain shapes
        return [False] * n
    # State that is computed from a shape alone, such as 1 / fan_in, would be wrong for a block of layers.
    if common_signature(parts) != common_signature(whole):
        return [False] * n

    def is_by_layer(i: int, part: Part) -> bool:
        own_arguments = parts.leaf_arguments(i)
        if not all(_is_layerwise(cut, own_arguments, mark) for cut in part.cuts()):
            return False
        return signature(part) == signature(whole.leaves[i])

    return [bool(leaves[i].size) and is_by_layer(i, part) for i, part in enumerate(parts.leaves)]


def _find_unused_prime(leaves: list[jax.ShapeDtypeStruct]) -> int:
    """A prime above 1000 that divides the length of no axis."""
    lengths = set(itertools.chain(*(x.shape for x in leaves))) - {0}

    def is_unused_prime(p: int) -> bool:
        return all(p % k for k in range(2, p)) and all(length % p for length in lengths)

    return next(filter(is_unused_prime, itertools.count(1009)))


def _is_layerwise(cut: Cut, own_arguments: list[int], mark: int) -> bool:
    """Whether a jaxpr computes each layer of its results from that layer of the leaf's own arguments."""
    jaxpr = cut.program
    foreign = [x for x, k in zip(jaxpr.invars, cut.reads, strict=True) if k not in own_arguments]
    foreign_reads = find_read_variables(cut.program) & {*foreign, *jaxpr.constvars}
    if any(_layer_axes(x, mark) for x in foreign_reads):
        return False
    if any(x.shape[:1] != (mark,) for x in list_output_types(jaxpr)):
        return False
    return all(_keeps_layers_apart(equation, mark) for equation in walk_equations(jaxpr))


def _keeps_layers_apart(equation: Any, mark: int) -> bool:
    """Whether an operation keeps layers independent; they lie on an axis whose length `mark` divides."""
    name = equation.primitive.name
    layered_inputs = [x for x in equation.invars if _layer_axes(x, mark)]
    layered_outputs = [x for x in equation.outvars if _layer_axes(x, mark)]
    if any(isinstance(x, Literal) for x in layered_inputs):
        return False
    if list_nested_jaxprs(equation) and is_known(equation):
        # The caller checks the nested equations one by one.
        return equation.params.get("length", 1) % mark != 0
    if not layered_inputs:
        if not layered_outputs:
            return True
        return name == "broadcast_in_dim" and len(_layer_axes(layered_outputs[0], mark)) == 1
    if name not in BY_LAYER and not is_elementwise(equation):
        return False
    if any(len(_layer_axes(x, mark)) != 1 for x in (*layered_inputs, *equation.outvars)):
        return False

    shapes = [(x.aval.shape, *_layer_axes(x, mark)) for x in (*layered_inputs, *layered_outputs)]
    if name == "reshape":  # it may merge the layers with later axes, and split them again
        leading_sizes = {math.prod(shape[:axis]) for shape, axis in shapes}
        return len(leading_sizes) == 1 and equation.params.get("dimensions") is None
    return len({shape[axis] for shape, axis in shapes}) == 1


def _layer_axes(x: Any, mark: int) -> list[int]:
    shape = getattr(x.aval, "shape", ())
    return [axis for axis, size in enumerate(shape) if size and size % mark == 0]
