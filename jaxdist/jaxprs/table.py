"""What jaxdist knows about the primitives of JAX, from version 0.10.2 to 0.12."""

import functools
from collections.abc import Mapping
from typing import Any

import jax
from jax import lax
from jax.extend.core import Primitive


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


# These call one jaxpr with their operands. JAX 0.12 has `eval_jaxpr` in place of `closed_call`.
CALLS = _names("jit closed_call eval_jaxpr remat2 custom_jvp_call custom_vjp_call")
# The last two are plain calls only on one device, and after the workers have been mapped.
ANY_CALLS = CALLS | {"shard_map", "custom_vmap_call"}
CONTROL_FLOW = _names("cond scan while")
HOST_CALLS = _names("pure_callback io_callback debug_callback debug_print")
# These turn their first operand, a key, into random numbers.
DRAWS = _names("random_bits random_gamma random_poisson")
# These only say where a value is stored.
PLACEMENTS = _names("pvary reshard sharding_constraint")
# These only rearrange elements, so an array of equal elements stays one.
MOVES = _names("broadcast_in_dim reshape squeeze transpose slice rev")
# These keep all values, up to rounding.
REARRANGEMENTS = MOVES | PLACEMENTS | {"convert_element_type"}
# These return parts of their first operand.
PARTS = MOVES | _names("dynamic_slice gather copy unstack")
WRITES = _names("dynamic_update_slice scatter scatter-add concatenate")
SUMS = _names("reduce_sum psum dot_general conv_general_dilated")
EXTREMES = _names("reduce_max reduce_min reduce_or reduce_and scatter-max scatter-min sort")
# The usual ones. `is_elementwise` examines all others, which takes a few milliseconds.
ELEMENTWISE = _names("""
    abs add add_any and clamp convert_element_type copy div eq exp ge gt integer_pow is_finite le log lt
    max min mul ne neg not or pow rsqrt select_n sign sqrt square sub""")
# If these keep an axis of their operand, they treat all positions along it independently and alike.
BY_LAYER = (MOVES - {"rev"}) | _names("""
    split concatenate dot_general reduce_sum reduce_max reduce_min reduce_and reduce_or eigh qr svd cholesky
    triangular_solve""")
# The parameters of these do not depend on the dtype.
OF_ANY_DTYPE = PARTS | _names("""
    concatenate split stack pad select_n stop_gradient add sub mul div neg abs max min clamp sqrt rsqrt square
    pow integer_pow exp exp2 expm1 log log1p logistic sin cos tan tanh asin acos atan atan2 cumsum cumprod
    reduce_sum reduce_prod reduce_max reduce_min eq ne lt le gt ge""")
# These hold a function, or `jax.lax` does not export them. Their derivatives are linear.
OTHERS = _names("""
    reduce reduce_window select_and_scatter scatter-mul scatter-sub custom_linear_solve name device_put empty
    ragged_dot_general random_gamma new_ref get swap addupdate freeze psum_invariant reduce_scatter""")
KERNELS = "pallas_call", "dot_product_attention"  # the beginnings of their names
_LISTED = ANY_CALLS.union(
    CONTROL_FLOW, HOST_CALLS, PLACEMENTS, WRITES, EXTREMES, ELEMENTWISE, OF_ANY_DTYPE, OTHERS
)
_OF_LAX = {
    x for module in (lax, lax.linalg) for x in vars(module).values() if isinstance(x, Primitive)
}

# With upgrade flags such as `jax_custom_vjp3`, one primitive stands for several. It holds these objects.
_UPGRADED = {
    "CustomVJPTraced": "custom_vjp_call",
    "CustomJVPTraced": "custom_jvp_call",
    "RematTraced": "remat2",
    "CheckpointName": "name",
}


def name_of(equation: Any) -> str:
    """The name of an equation's primitive, as it is without JAX's upgrade flags."""
    name = equation.primitive.name
    if name != "call_hi_primitive":
        return name
    known = _UPGRADED.get(type(equation.params.get("_prim")).__name__, name)
    return name if known in CALLS and hidden_body(equation) is None else known


def hidden_body(equation: Any) -> Any:
    """The jaxpr that an upgraded primitive calls with its operands; None if there is none."""
    held = equation.params.get("_prim")
    body: Any = getattr(getattr(held, "traced", held), "jaxpr", None)
    return (
        body if hasattr(body, "in_avals") and len(body.in_avals) == len(equation.invars) else None
    )


def is_known(equation: Any) -> bool:
    """Whether a primitive is listed here, or is an operation of `jax.lax` that holds no function."""
    # Any library may use such a name. `jax.lax` exports all of these primitives but one.
    if (name := name_of(equation)) in ELEMENTWISE and name != "add_any":
        return equation.primitive in _OF_LAX
    if name in _LISTED or name.startswith(KERNELS):
        return True
    held = jax.tree.leaves([*equation.params.values()])
    has_code = any(hasattr(x, "eqns") or (callable(x) and not isinstance(x, type)) for x in held)
    return equation.primitive in _OF_LAX and not has_code


def is_elementwise(eqn: Any) -> bool:
    """Whether each element of an equation's result depends only on the same elements of its operands.

    JAX adds primitives in most releases, so a list of them would soon reject valid optimizers. But `jax.vmap`
    knows them all: a primitive is elementwise if mapping it over any axis leaves it as it is.

    >>> functions = jax.lax.atanh, jax.lax.cumsum
    >>> [is_elementwise(jax.make_jaxpr(f)(jax.numpy.eye(2)).eqns[-1]) for f in functions]
    [True, False]
    """
    if eqn.primitive.name in ELEMENTWISE:
        return True
    if len(eqn.outvars) != 1 or not eqn.invars or eqn.effects:
        return False
    dtypes = tuple(x.aval.dtype for x in eqn.invars)
    return _commutes_with_vmap(eqn.primitive, tuple(eqn.params.items()), dtypes)


@functools.lru_cache(maxsize=256)
def _commutes_with_vmap(primitive: Any, params: tuple[Any, ...], dtypes: tuple[Any, ...]) -> bool:
    shape, apply = (2, 2, 2), functools.partial(primitive.bind, **dict(params))
    operands = [jax.ShapeDtypeStruct(shape, dtype) for dtype in dtypes]
    for axis in range(len(shape)):
        try:
            (mapped,) = jax.make_jaxpr(jax.vmap(apply, axis, axis))(*operands).eqns
        except Exception:  # vmap has made several equations, or the parameters do not fit the shape
            return False
        same = mapped.primitive is primitive and mapped.params == dict(params)
        if not same or mapped.outvars[0].aval.shape != shape:
            return False
    return True


def scan_sizes(options: Mapping[str, Any]) -> tuple[int, int]:
    """The numbers of constant and of carried operands, from the parameters of a scan."""
    if "num_carry" in options:
        return options["num_consts"], options["num_carry"]
    fixed, carried, _ = options["ft_in"].unpack()  # since JAX 0.11
    return len(fixed), len(carried)
