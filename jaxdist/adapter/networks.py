"""Initializes and calls a model of any library on a batch of inputs, for the built-in tasks.

Only Flax is a dependency: if a model of another library exists, that library is imported already.
"""

import inspect
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.core import Tracer

from jaxdist.adapter.abstract import abstract_model, call_with_key_if_needed, is_function
from jaxdist.adapter.leaves import is_instance, is_module
from jaxdist.adapter.linen_collections import STATISTICS
from jaxdist.adapter.split_model import list_entries, merge, split, to_evaluate
from jaxdist.adapter.structure import Role, flatten
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params
from jaxdist.utils.annotations import read_signature

# The arguments by which a model is told its mode, with their values in training.
MODES = {"train": True, "training": True, "is_training": True, "deterministic": False}
MODEL_STREAM = 2**20  # It is folded into the key of a loss, which may split that key for itself.
BATCH_AXIS = "batch"  # The `axis_name` of an `eqx.nn.BatchNorm`.
PENALTY = "the penalty of the model"  # The key of the regularizers among the updates of a model.

Inputs = Sequence[jax.ShapeDtypeStruct]
Updates = dict[Any, Any]


class Network(NamedTuple):
    """A model as functions of its parameters.

    Attributes:
      init: `init(key)` returns the initial parameters, as `Task.init`.
      predict: `predict(params, *inputs)` returns the output without dropout, and with running statistics.
      train: `train(params, key, *inputs)` returns the output in training, and the new state as the aux of a
        loss, for `add_penalty`. None means that the model has one mode, and no state.
      mutable: the state that `train` returns, as `Task.mutable`.
      compiled_init: a faster `init`, whose last bits may differ, or None.
      penalize: `penalize(params, *inputs)` returns the regularizers of `predict`; None if it has none.
    """

    init: Callable[[jax.Array], Params]
    predict: Callable[..., Any]
    train: Callable[..., tuple[Any, Updates]] | None = None
    mutable: tuple[str, ...] = ()
    compiled_init: Callable[[jax.Array], Params] | None = None
    penalize: Callable[..., jax.Array] | None = None

    def call_in_loss(self, params: Params, key: jax.Array, *inputs: Any) -> tuple[Any, Updates]:
        """Calls `train` with a key of its own, or else `predict`."""
        if self.train is None:
            return self.predict(params, *inputs), {}
        return self.train(params, jax.random.fold_in(key, MODEL_STREAM), *inputs)


def add_penalty(loss: jax.Array, updates: Updates) -> tuple[jax.Array, Updates]:
    """A loss with the regularizers that are among the updates of a model, and the other updates."""
    if PENALTY not in updates:
        return loss, updates
    state = {name: x for name, x in updates.items() if name != PENALTY}
    return loss.astype(updates[PENALTY].dtype) + updates[PENALTY], state


def make_network(model: Any, inputs: Inputs, *, overrides: Collection[str] = ()) -> Network:
    """Makes the functions of a model; docs/training/tasks.md says what it may be.

    Args:
      model: the model.
      inputs: the shapes of its arguments for a batch of one example.
      overrides: those of `MODES` that count as required although they have a default. With a required
        mode the parameters of a Linen module are all of its variables, as its stored runs have them.

    Raises:
      Refused: `model` is not a model of a supported library.
    """
    if any(is_instance(model, "haiku", name) for name in ("Transformed", "TransformedWithState")):
        return _from_haiku(model, inputs)
    if is_instance(model, "keras", "Layer"):
        return _from_keras(model, inputs)
    if isinstance(model, type) and (_is_linen_class(model) or not _is_like_linen(model)):
        return _from_pytree(_make_constructor(model))
    if _is_like_linen(model):
        return _from_linen(model, inputs, overrides)
    return _from_pytree(model)


def describe_floats(*shape: int) -> jax.ShapeDtypeStruct:
    """The shape of an input of the default float type, for a batch of one example."""
    return jax.ShapeDtypeStruct((1, *shape), jnp.result_type(float))


def call_compiled(function: Callable[..., Any], model: Params, *args: Any) -> Any:
    """`jax.jit(function)(model, *args)`, also for a model whose leaves are not all arrays."""
    return jax.jit(lambda arrays, *args: function(merge(arrays), *args))(split(model), *args)


def copy_model(model: Params) -> Params:
    """A model with the same arrays in new modules and variables."""
    flat = flatten(model)
    return flat.structure.merge([leaf.value for leaf in flat.leaves])


def get_weight_dtype(params: Params) -> jnp.dtype:
    """The dtype of the first weight, which in a loss is the `compute_dtype`."""
    weights = [x for entry, x in list_entries(_get_weights(params)) if entry.role == Role.TRAINED]
    return weights[0].dtype


def _is_like_linen(model: object) -> bool:
    holds_arrays = is_module(model) or is_instance(model, "equinox", "Module")
    return hasattr(model, "init") and hasattr(model, "apply") and not holds_arrays


def _is_linen_class(model_class: type) -> bool:
    from flax import linen

    return issubclass(model_class, linen.Module)


def _get_weights(params: Params) -> Params:
    return params.get("params", params) if isinstance(params, Mapping) else params


def _list_arguments(model: object) -> Mapping[str, inspect.Parameter]:
    return read_signature(type(model).__call__).parameters


def _is_required(argument: inspect.Parameter) -> bool:
    return argument.default is inspect.Parameter.empty


def _make_mode_options(names: Sequence[str], *, is_training: bool) -> dict[str, bool]:
    return {name: MODES[name] == is_training for name in names}


def _make_inputs(inputs: Inputs) -> list[jax.Array]:
    """Zeros, but ones for integers, among which a zero often marks padding."""
    arrays = []
    for spec in inputs:
        make_array = jnp.ones if spec.dtype.kind == "i" else jnp.zeros
        arrays.append(make_array(spec.shape, spec.dtype))
    return arrays


def _from_linen(model: Any, inputs: Inputs, overrides: Collection[str]) -> Network:
    """The parameters are all variables of a module with a required mode or statistics, or else `params`."""
    arguments = _list_arguments(model)
    names = [name for name in MODES if name in arguments]
    modes = [name for name in names if _is_required(arguments[name]) or name in overrides]
    # As with `linen.merge_param`, a default of None leaves the mode to a field of the module.
    optional_modes = [
        name
        for name in names
        if name not in modes
        and (arguments[name].default is not None or getattr(model, name, None) is None)
    ]
    if optional_modes and not modes and _has_statistics(model, inputs, optional_modes):
        modes = optional_modes

    init = partial(_init_model, model, tuple(inputs), tuple(modes))

    def compiled_init(key: jax.Array) -> Params:
        if isinstance(key, Tracer):
            return init(key)
        if _is_built_in(model):  # The runs of a sweep then share one program.
            return _jit_quickly(_init_model, static_argnums=(0, 1, 2))(*init.args, key)
        return _jit_quickly(init)(key)

    def to_variables(params: Params) -> Params:
        return params if modes else {"params": params}

    def predict(params: Params, *inputs: Any) -> Any:
        options = _make_mode_options([*modes, *optional_modes], is_training=False)
        return model.apply(to_variables(params), *inputs, **options)

    if not (modes or optional_modes):
        return Network(init, predict, compiled_init=compiled_init)

    mutable = sorted({*to_variables(jax.eval_shape(init, jax.random.key(0)))} - {"params"})

    def train(params: Params, key: jax.Array, *inputs: Any) -> tuple[Any, Updates]:
        options = _make_mode_options([*modes, *optional_modes], is_training=True)
        output, updates = model.apply(
            to_variables(params), *inputs, **options, mutable=mutable, rngs={"dropout": key}
        )
        return output, dict(updates)

    return Network(init, predict, train, tuple(mutable), compiled_init)


def _has_statistics(model: Any, inputs: Inputs, modes: Sequence[str]) -> bool:
    options = _make_mode_options(modes, is_training=False)
    return STATISTICS in jax.eval_shape(partial(model.init, **options), jax.random.key(0), *inputs)


def _init_model(model: Any, inputs: Inputs, modes: Sequence[str], key: jax.Array) -> Params:
    options = _make_mode_options(modes, is_training=False)
    variables = model.init(key, *_make_inputs(inputs), **options)
    return variables if modes else variables["params"]


def _is_built_in(model: object) -> bool:
    """Whether a model is described by its fields alone. A user's own may read variables that change."""
    try:
        hash(model)
    except TypeError:
        return False
    return type(model).__module__.startswith("jaxdist.")


def _jit_quickly(function: Callable[..., Params], **options: Any) -> Callable[..., Params]:
    # LLVM would optimize a program that runs once: 18 s of CPU time for a small ResNet, 3 s without.
    if jax.default_backend() == "cpu":
        options["compiler_options"] = {"xla_backend_optimization_level": 0}
    return jax.jit(function, **options)


def _make_constructor(model_class: type) -> Callable[[jax.Array], Any]:
    """A function of a key, for a class that needs only `key`, as in Equinox, or `rngs`, as in NNX."""
    from flax import nnx

    _, *arguments = read_signature(model_class.__init__).parameters.values()
    named_arguments = [x for x in arguments if x.kind not in (x.VAR_POSITIONAL, x.VAR_KEYWORD)]
    required = [x.name for x in named_arguments if _is_required(x)]
    if required == ["key"]:
        return lambda key: model_class(key=key)
    if required == ["rngs"]:
        return lambda key: model_class(rngs=nnx.Rngs(key))

    random_values = {"key": "key", "rngs": "nnx.Rngs(key)"}
    values = ", ".join(f"{name}={random_values.get(name, '...')}" for name in required)
    prefix = "lambda key: " if random_values.keys() & required else ""
    name = model_class.__name__
    raise Refused(f"model is the class {name}: write model={prefix}{name}({values})")


def _from_pytree(model: Any) -> Network:
    """A model that holds its arrays and can be called, or a function that makes one."""

    def init(key: jax.Array) -> Params:
        return call_with_key_if_needed(model, key) if is_function(model) else copy_model(model)

    expected = (
        "expected a module of Flax or Equinox, a function of a key that makes one, a transformed function "
        "of Haiku or a model of Keras"
    )
    try:
        example = abstract_model(model)
    except TypeError as error:
        raise Refused(f"calling model with a key failed ({error}): {expected}") from error
    if not callable(example[0] if _has_equinox_state(example) else example):
        raise Refused(f"model gives a {type(example).__name__}, which cannot be called: {expected}")

    def predict(params: Params, *inputs: Any) -> Any:
        return _call_pytree(to_evaluate(split(params)), None, *inputs)[0]

    return Network(init, predict, _call_pytree)


def _has_equinox_state(model: Any) -> bool:
    """Whether this is a result of `eqx.nn.make_with_state`."""
    is_pair = isinstance(model, tuple) and len(model) == 2
    return is_pair and is_instance(model[1], "equinox.nn", "State")


def _call_pytree(model: Any, key: jax.Array | None, *inputs: Any) -> tuple[Any, Updates]:
    """Calls a model in training, or without a key in evaluation. An NNX module updates itself."""
    if _has_equinox_state(model):
        module, *state = model
    else:
        module = model
        state = []

    arguments = _list_arguments(module)
    modes = [name for name in MODES if name in arguments]
    options = _make_mode_options(modes, is_training=key is not None)

    random_name = "rngs" if is_module(module) else "key"
    if random_name not in arguments:
        key = None
    elif key is None and _is_required(arguments[random_name]):
        key = jax.random.key(0)

    def call(key: jax.Array | None, inputs: Sequence[Any], state: Sequence[Any]) -> Any:
        randomness = {} if key is None else {random_name: _wrap_key(module, key)}
        return module(*inputs, *state, **options, **randomness)

    if not is_instance(module, "equinox", "Module"):
        return call(key, inputs, state), {}

    # A module of Equinox takes one example. It uses up its state, of which `vmap` gives it a copy.
    keys = None if key is None else jax.random.split(key, inputs[0].shape[0])
    out_axes = (0, None) if state else 0
    try:
        result = jax.vmap(call, (0, 0, None), out_axes, axis_name=BATCH_AXIS)(keys, inputs, state)
    except (TypeError, ValueError) as error:
        error.add_note(
            f"The module was given one example of shape {inputs[0].shape[1:]}. The convolutions of Equinox "
            "take the channels first; if it has any, begin with x = jnp.moveaxis(x, -1, 0)."
        )
        raise

    if not state:
        return result, {}
    output, new_state = result
    return output, {1: new_state}  # The state is at index 1 of the model.


def _wrap_key(module: Any, key: jax.Array) -> Any:
    if not is_module(module):
        return key
    from flax import nnx

    return nnx.Rngs(key)


def _from_haiku(model: Any, inputs: Inputs) -> Network:
    """The parameters are a dict of `params` and `state`."""
    has_state = is_instance(model, "haiku", "TransformedWithState")
    takes_key = "rng" in read_signature(model.apply).parameters
    modes = [name for name in MODES if _haiku_takes(model, inputs, name)]

    def init(key: jax.Array) -> Params:
        # The batch norm of Haiku creates its state only in training.
        options = _make_mode_options(modes, is_training=True)
        arrays = model.init(key, *_make_inputs(inputs), **options)
        params, state = arrays if has_state else (arrays, {})
        return {"params": params, "state": state}

    def call(variables: Params, key: jax.Array | None, *inputs: Any) -> tuple[Any, Updates]:
        arguments = [variables["params"]]
        if has_state:
            arguments.append(variables["state"])
        if takes_key:
            arguments.append(key)
        options = _make_mode_options(modes, is_training=key is not None)
        result = model.apply(*arguments, *inputs, **options)
        output, state = result if has_state else (result, {})
        return output, {"state": state} if state else {}

    return _with_state(init, call)


def _haiku_takes(model: Any, inputs: Inputs, name: str) -> bool:
    """Whether a transformed function, which hides its signature, has an argument."""
    try:
        jax.eval_shape(partial(model.init, **{name: MODES[name]}), jax.random.key(0), *inputs)
    except TypeError:
        return False
    return True


def _from_keras(model: Any, inputs: Inputs) -> Network:
    """The parameters are a dict of `params` and `state`, the lists of `stateless_call`."""
    if not model.built:
        model(*_make_inputs(inputs))
    initial = {
        "params": [variable.value for variable in model.trainable_variables],
        "state": [variable.value for variable in model.non_trainable_variables],
    }
    if not all(isinstance(x, jax.Array) for x in initial["params"]):
        raise Refused("the model of Keras has another backend: set KERAS_BACKEND=jax")

    def call(variables: Params, key: jax.Array | None, *inputs: Any) -> tuple[Any, Updates]:
        output, state, losses = model.stateless_call(
            variables["params"],
            variables["state"],
            *inputs,
            training=key is not None,
            return_losses=True,
        )
        updates: Updates = {"state": state} if state else {}
        if losses:
            updates[PENALTY] = sum(jnp.sum(x, dtype=float) for x in losses)
        return output, updates

    def penalize(variables: Params, *inputs: Any) -> jax.Array:
        return call(variables, None, *inputs)[1][PENALTY]

    network = _with_state(lambda key: jax.tree.map(jnp.copy, initial), call)
    _, updates = jax.eval_shape(lambda variables, *x: call(variables, None, *x), initial, *inputs)
    return network._replace(penalize=penalize if PENALTY in updates else None)


def _with_state(init: Callable[[jax.Array], Params], call: Callable[..., Any]) -> Network:
    """A network from `call(variables, key, *inputs)`, which evaluates if the key is None."""

    def predict(variables: Params, *inputs: Any) -> Any:
        return call(variables, None, *inputs)[0]

    has_state = bool(jax.eval_shape(init, jax.random.key(0))["state"])
    return Network(init, predict, call, ("state",) if has_state else ())
