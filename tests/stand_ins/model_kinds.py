"""Small models of every kind that jaxdist takes, and the training step of the library that each is from.

Nothing here uses the adapter. A model maps `[examples, 4]` to `[examples, 4]`.
"""

import dataclasses
import random
from collections.abc import Callable
from functools import cache, partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx

import jaxdist as jd

WORKERS, STEPS, D = 2, 4, 4
X = np.random.default_rng(0).normal(size=(STEPS, WORKERS, 6, D)).astype(np.float32)
X[:, 1] += 1  # the workers have different data
# Weight decay also moves an array without a gradient, if that is trained by mistake.
OPTIMIZER = optax.chain(optax.add_decayed_weights(0.5), optax.sgd(0.1))


class Kind(NamedTuple):
    """A kind of model.

    Attributes:
      init: `init(key)` -> the model.
      forward: `forward(model, x)` -> its output in training, and the aux of the loss.
      predict: `predict(model, x)` -> its output, for a model in the mode of evaluation.
      step: `step(models, batch, frozen)` -> each worker's model after a step of data parallelism.
      frozen: a selector of the arrays that `step` leaves alone if it is told to.
      mutable: the selector of its state.
      evaluated: `evaluated(model)` -> the model in the mode of evaluation.
    """

    init: Callable
    forward: Callable
    predict: Callable
    step: Callable
    frozen: Any
    mutable: Any = ()
    evaluated: Callable = lambda model: model

    def loss(self, model, x, key):
        return loss_of(self.forward, model, x)


def loss_of(forward, model, x):
    y, aux = forward(model, x)
    return jnp.mean((y - jnp.sin(x)) ** 2), aux


def mean_of(trees):
    return jax.tree.map(lambda *each: sum(each) / len(each), *trees)


@jax.jit
def stepped(params, grads):
    updates, _ = OPTIMIZER.update(mean_of(grads), OPTIMIZER.init(params), params)
    return optax.apply_updates(params, updates)


def matrix(key, number):
    return jax.random.normal(jax.random.fold_in(key, number), (D, D)) / 2


def plain(pack, unpack, frozen):
    """Two matrices in some pytree; the first can be frozen."""

    def predict(model, x):
        first, second = unpack(model)
        return jnp.tanh(x @ first) @ second

    def forward(model, x):
        return predict(model, x), {}

    def step(models, batch, frozen):
        gradient = jax.jit(jax.grad(lambda model, x: loss_of(forward, model, x)[0]))
        new = unpack(stepped(models[0], [gradient(models[0], x) for x in batch]))
        return [pack(unpack(models[0])[0] if frozen else new[0], new[1])] * len(models)

    return Kind(lambda key: pack(matrix(key, 0), matrix(key, 1)), forward, predict, step, frozen)


@jax.tree_util.register_dataclass
@dataclasses.dataclass
class Attention:
    """Its fields are not in the order of the alphabet, and one is called like that of a box of Flax."""

    value: jax.Array
    query: jax.Array


def with_collections(init, apply, frozen, is_frozen):
    """A dict of "params" and "batch_stats"; `apply(variables, x, train)` -> output and new statistics."""

    def forward(variables, x):
        y, statistics = apply(variables, x, True)
        return y, {"batch_stats": statistics}

    @jax.jit
    @partial(jax.grad, has_aux=True)
    def gradient(params, model, x):
        return loss_of(forward, {**model, "params": params}, x)

    def step(models, batch, frozen):
        params = models[0]["params"]
        grads, updates = zip(
            *map(partial(gradient, params), models, batch, strict=True), strict=True
        )
        new = stepped(params, grads)
        new = {name: params[name] if frozen and is_frozen(name) else new[name] for name in new}
        return [{**models[0], "params": new, **each} for each in updates]

    return Kind(init, forward, lambda v, x: apply(v, x, False)[0], step, frozen, "batch_stats")


def linen():
    class Layer(nn.Module):
        train: bool

        @nn.compact
        def __call__(self, x, _):
            x = nn.Dense(D, use_bias=False)(x)
            return nn.BatchNorm(not self.train, momentum=0.5)(x), None

    class Model(nn.Module):
        @nn.compact
        def __call__(self, x, train):
            ones = nn.with_partitioning(nn.initializers.lecun_normal(), (None, "fsdp"))
            x = nn.Dense(D, kernel_init=ones, name="first")(x)
            axes = {"params": 0, "batch_stats": 0}
            layers = nn.scan(Layer, variable_axes=axes, split_rngs={"params": True}, length=2)
            return layers(train, name="layers")(x, None)[0]

    def apply(variables, x, train):
        y, updates = Model().apply(variables, x, train, mutable=["batch_stats"])
        return y, updates["batch_stats"]

    init = jax.jit(lambda key: Model().init(key, X[0, 0], True))
    return with_collections(init, apply, "params/fir?t", lambda name: name == "first")


def linen_with_unnamed_state():
    """A BatchNorm in inference mode and a sown value, which no selector names."""

    class Model(nn.Module):
        @nn.compact
        def __call__(self, x):
            x = nn.Dense(D, name="first")(x)
            self.sow("losses", "size", jnp.mean(x**2))
            return nn.BatchNorm(use_running_average=True)(x)

    def apply(variables, x, train):
        return Model().apply(variables, x), variables["batch_stats"]

    init = jax.jit(lambda key: Model().init(key, X[0, 0]))
    kind = with_collections(init, apply, "params/first", lambda name: name == "first")
    return kind._replace(mutable=(), forward=lambda variables, x: (kind.predict(variables, x), {}))


def haiku():
    hk = pytest.importorskip("haiku")

    class Encoder(hk.Module):
        def __call__(self, x):
            return hk.Linear(D)(x + hk.get_parameter("position", (D,), init=jnp.ones))

    @hk.transform_with_state
    def network(x, train):
        # Behind a ReLU a variance is nearly zero, and dividing by it would magnify rounding errors.
        return hk.BatchNorm(True, True, 0.5)(
            hk.nets.MLP([D, D], activation=jnp.tanh)(Encoder()(x)), train
        )

    def init(key):
        params, state = network.init(key, X[0, 0], True)
        return {"params": params, "batch_stats": state}

    def apply(variables, x, train):
        return network.apply(variables["params"], variables["batch_stats"], None, x, train)

    return with_collections(
        init,
        apply,
        ["**/linear_0", "params/encoder"],
        {"mlp/~/linear_0", "encoder", "encoder/linear"}.__contains__,
    )


def equinox():
    eqx = pytest.importorskip("equinox")

    class Model(eqx.Module):
        mlp: Any
        norms: Any
        dropout: Any
        order: jax.Array
        scale: float

        def __init__(self, key):
            self.mlp = eqx.nn.MLP(D, D, D, depth=1, activation=jnp.tanh, key=key)
            self.norms = [
                eqx.nn.BatchNorm(D, "rows", momentum=0.5, mode=x) for x in ("batch", "ema")
            ]
            self.dropout, self.order, self.scale = eqx.nn.Dropout(0.5), jnp.arange(D)[::-1], 0.5

        def __call__(self, x, state):
            y = self.mlp(x)[self.order]
            for norm in self.norms:
                y, state = norm(y, state)
            return self.scale * y, state

    def forward(pair, x):
        y, state = jax.vmap(pair[0], (0, None), (0, None), axis_name="rows")(x, pair[1])
        return y, {1: state}

    def predict(pair, x):
        return pair[0].dropout(forward(pair, x)[0])  # without a key it fails in training

    @eqx.filter_jit
    @partial(eqx.filter_grad, has_aux=True)
    def gradient(model, state, x):
        return loss_of(forward, (model, state), x)

    def step(pairs, batch, frozen):
        model = pairs[0][0]
        grads, aux = zip(*(gradient(*p, x) for p, x in zip(pairs, batch, strict=True)), strict=True)
        params, rest = eqx.partition(model, eqx.is_inexact_array)
        new = eqx.combine(stepped(params, grads), rest)
        if frozen:
            new = eqx.tree_at(lambda m: m.mlp.layers[0], new, model.mlp.layers[0])
        return [(new, each[1]) for each in aux]

    def first_layer(path, x):
        return path[:4] == (0, "mlp", "layers", 0)

    init = eqx.nn.make_with_state(Model)
    return Kind(init, forward, predict, step, first_layer, evaluated=eqx.nn.inference_mode)


class Rotary(nnx.Module):
    def __init__(self, rngs, first):
        self.cos, self.sin = jnp.cos(jnp.arange(D * 1.0)), jnp.sin(jnp.arange(D * 1.0))

    def __call__(self, x):
        return x * self.cos + x[..., ::-1] * self.sin


class Tied(nnx.Module):
    def __init__(self, rngs, first):
        self.head = nnx.Linear(D, D, rngs=rngs)
        self.head.kernel = first.kernel

    def __call__(self, x):
        return self.head(x)


class Scanned(nnx.Module):
    def __init__(self, rngs, first):
        def layer(key):
            rngs = nnx.Rngs(key)
            linear = nnx.Linear(D, D, use_bias=False, rngs=rngs)
            return nnx.Sequential(linear, nnx.BatchNorm(D, momentum=0.5, rngs=rngs))

        self.layers = nnx.vmap(layer)(jax.random.split(rngs(), 2))

    def __call__(self, x):
        # The statistics of an NNX BatchNorm promote its output to float32.
        scan = nnx.scan(
            lambda x, layer: layer(x).astype(x.dtype), in_axes=(nnx.Carry, 0), out_axes=nnx.Carry
        )
        return scan(x, self.layers)


class Dropped(nnx.Module):
    """Draws a mask in training, but its output does not depend on it: a reference draws other masks."""

    def __init__(self, rngs, first):
        self.dropout = nnx.Dropout(0.5, rngs=rngs)

    def __call__(self, x):
        dropped = self.dropout(x)
        return 2 * dropped if self.dropout.deterministic else x


def annotated(rngs, first):
    metadata = {"out_sharding": ("fsdp", "tp"), "eager_sharding": False}
    return nnx.Linear(D, D, kernel_metadata=metadata, rngs=rngs)


def listed(rngs, first):
    """More than ten, so that their names as strings have another order."""
    return nnx.Sequential(*[nnx.PReLU(0.9 + i / 100) for i in range(11)])


BLOCKS = {
    "plain arrays": Rotary,
    "tied kernel": Tied,
    "tied layer": lambda rngs, first: first,
    "list": listed,
    "batch norm": lambda rngs, first: nnx.BatchNorm(D, momentum=0.5, rngs=rngs),
    "dropout": Dropped,
    "scan": Scanned,
    "annotation": annotated,
}


class Network(nnx.Module):
    """NNX sorts attributes, and so knows what `start` shares by its path in `blocks`."""

    def __init__(self, key, *, blocks):
        rngs = nnx.Rngs(key)
        self.start = nnx.Linear(D, D, rngs=rngs)
        self.blocks = nnx.List([BLOCKS[name](rngs, self.start) for name in blocks])

    def __call__(self, x):
        x = self.start(x)
        for block in self.blocks:
            x = block(jnp.tanh(x))
        return x


def of_nnx(blocks, *, in_dict=False):
    def init(key):
        network = Network(key, blocks=blocks)
        return {"network": network, "again": (network.start,)} if in_dict else network

    def predict(model, x):
        return model["again"][0](model["network"](x)) if in_dict else model(x)

    def forward(model, x):
        return predict(model, x), {}

    def root(model):
        return model["network"] if in_dict else model

    @nnx.jit
    def gradient(network, x):
        def loss(network):
            model = {"network": network, "again": (network.start,)} if in_dict else network
            return loss_of(forward, model, x)[0]

        return nnx.grad(loss)(network)

    @nnx.jit
    def update(network, grads):
        nnx.Optimizer(network, OPTIMIZER, wrt=nnx.Param).update(network, mean_of(grads))

    def step(models, batch, frozen):
        grads = [gradient(root(m), x) for m, x in zip(models, batch, strict=True)]
        for network in map(root, models):
            before = jax.tree.map(jnp.copy, nnx.state(network.start))
            update(network, grads)
            if frozen:
                nnx.update(network.start, before)
        return models

    def evaluated(model):
        model = nnx.clone(model)
        root(model).eval()
        return model

    return Kind(init, forward, predict, step, "again" if in_dict else "start", (), evaluated)


def at_random(seed):
    draw = random.Random(seed)
    return of_nnx(draw.sample([*BLOCKS], draw.randint(2, 5)), in_dict=seed % 3 == 2)


KINDS = {
    "dict": partial(plain, lambda a, b: {"a": a, "b": b}, lambda x: (x["a"], x["b"]), "a"),
    "list": partial(plain, lambda a, b: [a, b], tuple, [True, False]),
    "dataclass": partial(plain, Attention, lambda x: (x.value, x.query), "value"),
    "tuple": partial(plain, lambda a, b: {"a": {"w": (a,)}, "params": b}, jax.tree.leaves, "a"),
    "linen": linen,
    "linen with unnamed state": linen_with_unnamed_state,
    "equinox": equinox,
    "haiku": haiku,
    "nnx with only weights": partial(of_nnx, ["list", "annotation"]),
    "nnx with all": partial(of_nnx, [*BLOCKS]),
    "nnx in a dict": partial(of_nnx, [*BLOCKS], in_dict=True),
    **{f"nnx {seed}": partial(at_random, seed) for seed in range(6)},
}
CASES = [
    pytest.param(name, marks=[pytest.mark.interop] if name in ("equinox", "haiku") else [])
    for name in KINDS
]


@cache
def kind_of(name):
    return KINDS[name]()


def key():
    return jax.random.key(0)


@cache
def reference(name, *, frozen=False):
    """The model after all steps by its own library; its statistics are the mean of the workers'."""
    kind = kind_of(name)
    models = [kind.init(key()) for _ in range(WORKERS)]
    for batch in X:
        models = kind.step(models, batch, frozen)

    def mean(first, second):
        return (
            (np.asarray(first) + np.asarray(second)) / 2
            if getattr(first, "dtype", None) == jnp.float32
            else first
        )

    return jax.tree.map(mean, *models)


def arrays(model):
    """The numbers of a model by every path, as JAX flattens it."""
    return {
        jax.tree_util.keystr(path): np.asarray(x)
        for path, x in jax.tree.leaves_with_path(model)
        if hasattr(x, "dtype") and not jnp.issubdtype(x.dtype, jax.dtypes.prng_key)
    }


def assert_is(model, name, *, frozen=False):
    """Asserts that a model has the type, the ties and the numbers of the reference."""
    kind, expected = kind_of(name), reference(name, frozen=frozen)
    assert type(model) is type(expected)
    assert jax.tree.structure(model).num_leaves == jax.tree.structure(expected).num_leaves
    if name.startswith("nnx"):
        ties = partial(nnx.find_duplicates, only=(nnx.Variable, nnx.Module))
        assert ties(model) == ties(kind.init(key()))
    assert_arrays(arrays(model), name, frozen=frozen)


def assert_arrays(seen, name, *, frozen=False):
    wanted = arrays(reference(name, frozen=frozen))
    assert seen.keys() == wanted.keys()
    for path, x in seen.items():
        assert x.dtype == wanted[path].dtype, path
        np.testing.assert_allclose(x, wanted[path], rtol=1e-4, atol=1e-5, err_msg=path)


def predictions(name, *, frozen=False):
    """The output of the reference for the first examples."""
    kind = kind_of(name)
    return kind.predict(kind.evaluated(reference(name, frozen=frozen)), X[0, 0])


class Batches:
    workers = WORKERS

    def batch(self, step, *, workers=range(WORKERS)):
        return X[step, [*workers]]


def experiment(name, *, steps=STEPS, frozen=False, joint=None, **options):
    """A run of data parallelism; with `joint`, each of two sites has one of the workers."""
    kind = kind_of(name)

    def errors(model, x):
        return {"output": kind.predict(model, x).sum(-1)}

    def report(params_of):
        return {"text": f"output {kind.predict(params_of(0), X[0, 0]).sum(-1).mean():.6f}"}

    task = jd.tasks.Task(
        init=kind.init,
        loss_fn=kind.loss,
        stream=Batches(),
        evaluations={"train": jd.tasks.evaluation.mean(errors, X[0, 0], better="lower")},
        predict=kind.predict,
        example=X[0, 0],
        mutable=kind.mutable,
        frozen=kind.frozen if frozen else (),
        report=None if joint else report,
    )
    # With one local step and an outer step of size 1, DiLoCo is data parallelism.
    algorithm = (
        jd.diloco(OPTIMIZER, optax.sgd(1.0), period=1) if joint else jd.all_reduce(OPTIMIZER)
    )
    return jd.Experiment(
        algorithm=algorithm,
        task=task,
        steps=steps,
        workers=WORKERS,
        steps_per_call=1,
        joint=joint,
        writers=(),
        **options,
    )
