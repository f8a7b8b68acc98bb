"""What jaxdist knows about the primitives of JAX."""

import functools
from collections.abc import Mapping
from typing import Any

import jax
from jax import lax
from jax.extend.core import Primitive

from jaxdist.jaxprs import Jaxpr, JaxprEqn, get_array_type


def _split_names(text: str) -> frozenset[str]:
    return frozenset(text.split())


# These call one jaxpr with their operands.
CALLS = _split_names("jit eval_jaxpr remat2 custom_jvp_call custom_vjp_call")
# The last two are plain calls only on one device, and after the workers have been mapped.
ANY_CALLS = CALLS | {"shard_map", "custom_vmap_call"}
CONTROL_FLOW = _split_names("cond scan while")
HOST_CALLS = _split_names("pure_callback io_callback debug_callback debug_print")
# These turn their first operand, a key, into random numbers.
DRAWS = _split_names("random_bits random_gamma random_poisson")
# These only say where a value is stored.
PLACEMENTS = _split_names("pvary reshard sharding_constraint")
# These only rearrange elements, so an array of equal elements stays one.
MOVES = _split_names("broadcast_in_dim reshape squeeze transpose slice rev")
# These keep all values, up to rounding.
REARRANGEMENTS = MOVES | PLACEMENTS | {"convert_element_type"}
# These return parts of their first operand.
PARTS = MOVES | _split_names("dynamic_slice gather copy unstack")
# These are the common elementwise primitives. `is_elementwise` needs a few milliseconds for any other.
ELEMENTWISE = _split_names("""
    abs add add_any and clamp convert_element_type copy div eq exp ge gt integer_pow is_finite le log lt
    max min mul ne neg not or pow rsqrt select_n sign sqrt square sub""")
# If these keep an axis of their operand, they treat all positions along it independently and alike.
BY_LAYER = (MOVES - {"rev"}) | _split_names("""
    split concatenate dot_general reduce_sum reduce_max reduce_min reduce_and reduce_or eigh qr svd cholesky
    triangular_solve""")
# The parameters of these do not depend on the dtype.
OF_ANY_DTYPE = PARTS | _split_names("""
    concatenate split stack pad select_n stop_gradient add sub mul div neg abs max min clamp sqrt rsqrt square
    pow integer_pow exp exp2 expm1 log log1p logistic sin cos tan tanh asin acos atan atan2 cumsum cumprod
    reduce_sum reduce_prod reduce_max reduce_min eq ne lt le gt ge""")
# These hold a function, or `jax.lax` does not export them. Their derivatives are linear.
OTHERS = _split_names("""
    reduce reduce_window select_and_scatter scatter-mul scatter-sub custom_linear_solve name device_put empty
    ragged_dot_general random_gamma new_ref get swap addupdate freeze psum_invariant reduce_scatter
    scatter scatter-add scatter-max scatter-min dynamic_update_slice reduce_or reduce_and sort""")
# The names of custom kernels begin with these.
KERNELS = ("pallas_call", "dot_product_attention")
_LISTED = ANY_CALLS.union(CONTROL_FLOW, HOST_CALLS, PLACEMENTS, ELEMENTWISE, OF_ANY_DTYPE, OTHERS)
_LAX_PRIMITIVES = {
    x for module in (lax, lax.linalg) for x in vars(module).values() if isinstance(x, Primitive)
}

# With upgrade flags such as `jax_custom_vjp3`, one primitive stands for several. It holds these objects.
_UPGRADED = {
    "CustomVJPTraced": "custom_vjp_call",
    "CustomJVPTraced": "custom_jvp_call",
    "RematTraced": "remat2",
    "CheckpointName": "name",
}


def get_primitive_name(equation: JaxprEqn) -> str:
    """The name of an equation's primitive, as it is without JAX's upgrade flags."""
    name = equation.primitive.name
    if name != "call_hi_primitive":
        return name

    operation = equation.params.get("_prim")
    plain_name = _UPGRADED.get(type(operation).__name__, name)
    if plain_name in CALLS and find_hidden_body(equation) is None:
        return name
    return plain_name


def find_hidden_body(equation: JaxprEqn) -> Jaxpr | None:
    """The jaxpr that an upgraded primitive calls with its operands; None if there is none."""
    operation = equation.params.get("_prim")
    traced = getattr(operation, "traced", operation)
    body: Any = getattr(traced, "jaxpr", None)
    if hasattr(body, "in_avals") and len(body.in_avals) == len(equation.invars):
        return body
    return None


def is_known(equation: JaxprEqn) -> bool:
    """Whether a primitive is listed here, or is an operation of `jax.lax` that holds no function."""
    name = get_primitive_name(equation)
    # Any library may use such a name. `jax.lax` exports all of these primitives but one.
    if name in ELEMENTWISE and name != "add_any":
        return equation.primitive in _LAX_PRIMITIVES
    if name in _LISTED or name.startswith(KERNELS):
        return True

    params = jax.tree.leaves(list(equation.params.values()))
    has_code = any(_is_code(param) for param in params)
    return equation.primitive in _LAX_PRIMITIVES and not has_code


def _is_code(value: object) -> bool:
    """Whether a value is a jaxpr or a function. A dtype is callable too, but it is a class."""
    return hasattr(value, "eqns") or (callable(value) and not isinstance(value, type))


def is_elementwise(equation: JaxprEqn) -> bool:
    """Whether each element of an equation's result depends only on the same elements of its operands.

    JAX adds primitives in most releases, so a list of them would soon reject valid optimizers. But `jax.vmap`
    knows them all: a primitive is elementwise if mapping it over any axis leaves it as it is.

    >>> functions = jax.lax.atanh, jax.lax.cumsum
    >>> [is_elementwise(jax.make_jaxpr(f)(jax.numpy.eye(2)).eqns[-1]) for f in functions]
    [True, False]
    """
    if equation.primitive.name in ELEMENTWISE:
        return True
    if len(equation.outvars) != 1 or not equation.invars or equation.effects:
        return False
    dtypes = tuple(get_array_type(x).dtype for x in equation.invars)
    return _commutes_with_vmap(equation.primitive, tuple(equation.params.items()), dtypes)


@functools.lru_cache(maxsize=256)
def _commutes_with_vmap(
    primitive: Primitive, params: tuple[tuple[str, Any], ...], dtypes: tuple[Any, ...]
) -> bool:
    shape = (2, 2, 2)
    apply = functools.partial(primitive.bind, **dict(params))
    operands = [jax.ShapeDtypeStruct(shape, dtype) for dtype in dtypes]
    for axis in range(len(shape)):
        try:
            (mapped,) = jax.make_jaxpr(jax.vmap(apply, axis, axis))(*operands).eqns
        except Exception:  # There are several equations, or the parameters do not fit the shape.
            return False
        is_same = mapped.primitive is primitive and mapped.params == dict(params)
        if not is_same or get_array_type(mapped.outvars[0]).shape != shape:
            return False
    return True


def count_scan_operands(params: Mapping[str, Any]) -> tuple[int, int]:
    """The numbers of constant and of carried operands, from the parameters of a scan."""
    if "num_carry" in params:  # A stored readout has this form.
        return params["num_consts"], params["num_carry"]
    constants, carry, _ = params["ft_in"].unpack()
    return len(constants), len(carry)
