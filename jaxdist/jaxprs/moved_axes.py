"""Finds the axes of an operand along which an equation moves or combines elements."""

from collections.abc import Collection

from jaxdist.jaxprs import JaxprEqn, get_array_type
from jaxdist.jaxprs.table import PLACEMENTS, get_primitive_name, is_elementwise, is_known
from jaxdist.jaxprs.traversal import list_nested_jaxprs

# These keep each axis whole, and may only give it another place.
KEEP_AXES = {
    *PLACEMENTS,
    *("broadcast_in_dim", "transpose", "squeeze", "stack", "stop_gradient", "name", "device_put"),
    *("random_bits", "random_split", "random_fold_in", "random_wrap", "random_unwrap"),
    *(
        "random_seed",
        "random_gamma",
        "reshape",
        "pbroadcast",
        "optimization_barrier",
        "bitcast_convert_type",
    ),
}
# The parameter that names the axes of each of these.
AXIS_PARAMETERS = {
    **dict.fromkeys(("reduce_sum", "reduce_prod", "reduce_max", "reduce_min"), "axes"),
    **dict.fromkeys(("reduce_or", "reduce_and", "argmax", "argmin", "psum", "pmax"), "axes"),
    **dict.fromkeys(("psum_invariant", "pmin"), "axes"),
    **dict.fromkeys(("cumsum", "cumprod", "cummax", "cummin", "cumlogsumexp"), "axis"),
    **dict.fromkeys(("split", "unstack", "top_k"), "axis"),
    **dict.fromkeys(("sort", "concatenate"), "dimension"),
    **dict.fromkeys(("rev", "reduce"), "dimensions"),
    "all_gather": "all_gather_dimension",
    "all_gather_invariant": "all_gather_dimension",
    "reduce_scatter": "scatter_dimension",
}
OF_MATRICES = {"cholesky", "triangular_solve", "eigh", "qr", "svd", "lu", "eig"}


def list_moved_axes(equation: JaxprEqn, position: int) -> Collection[int] | None:
    """The axes of one operand along which it is not treated row by row; None if that is unknown.

    >>> import jax, jax.numpy as jnp
    >>> def find(function):
    ...     return [*list_moved_axes(jax.make_jaxpr(function)(jnp.eye(3)).eqns[-1], 0)]
    >>> find(jnp.tanh), find(lambda x: x @ x), find(lambda x: jax.lax.slice(x, (1, 0), (3, 3)))
    ([], [1], [0])
    """
    name = get_primitive_name(equation)
    params = equation.params
    shape = get_array_type(equation.invars[position]).shape
    axes = range(len(shape))
    if name in KEEP_AXES:
        return ()
    if name in AXIS_PARAMETERS:
        named = params[AXIS_PARAMETERS[name]]
        return named if isinstance(named, tuple) else (named,)
    if name in OF_MATRICES:
        return axes[-2:]
    if name == "tile":
        return [i for i, copies in enumerate(params["reps"]) if copies != 1]
    if name == "ragged_dot_general":  # Its rows belong to groups by their order.
        return axes
    if name == "fft":
        return axes[-len(params["fft_lengths"]) :]
    if name == "dot_general":
        contracted, _ = params["dimension_numbers"]
        return contracted[position]
    if name == "conv_general_dilated":
        free_axis = params["dimension_numbers"][position][0]
        return [i for i in axes if i != free_axis]
    if name.startswith("reduce_window"):
        windows = zip(params["window_dimensions"], params["window_strides"], strict=True)
        return [i for i, window in enumerate(windows) if window != (1, 1)]
    if name == "pad":
        return [i for i, padding in enumerate(params["padding_config"]) if any(padding)]
    if name in ("slice", "dynamic_slice"):
        sliced = get_array_type(equation.outvars[0]).shape
        return [i for i in axes if sliced[i] != shape[i]]
    if name == "dynamic_update_slice":
        update = get_array_type(equation.invars[1]).shape
        target = get_array_type(equation.invars[0]).shape
        return [i for i in axes if update[i] != target[i]]
    if name == "gather":
        return params["dimension_numbers"].start_index_map if position == 0 else ()
    if name.startswith("scatter"):
        return params["dimension_numbers"].scatter_dims_to_operand_dims if position == 0 else ()

    is_plain = is_known(equation) and not list_nested_jaxprs(equation)
    return () if is_plain and is_elementwise(equation) else None
