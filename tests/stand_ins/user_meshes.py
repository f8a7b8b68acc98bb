"""A small program on a mesh of its own, and its float64 reference."""

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

TYPES = {"automatic": AxisType.Auto, "explicit": AxisType.Explicit}
RATE = 0.1
_rng = np.random.default_rng(0)
PARAMS = {
    "up": _rng.normal(0, 0.3, (16, 32)).astype(np.float32),
    "down": _rng.normal(0, 0.3, (32, 16)).astype(np.float32),
}
# Slices have different numbers of masked examples, so the mean of their losses is another loss.
BATCH = {
    "x": _rng.normal(size=(32, 16)).astype(np.float32),
    "mask": np.float32(np.arange(32) % 4 <= np.arange(32) * 3 % 7 // 2),
}
TENSOR_PARALLEL = {"up": P(None, "model"), "down": P("model", None)}


def make_mesh(kind="automatic", **sizes):
    """A mesh of these axes and sizes, by default data 4 and model 2."""
    sizes = sizes or {"data": 4, "model": 2}
    return jax.make_mesh((*sizes.values(),), (*sizes,), axis_types=(TYPES[kind],) * len(sizes))


def place(tree, mesh, specs):
    """Puts arrays on a mesh, with one spec for all or one for each."""
    return jax.device_put(tree, jax.tree.map(lambda spec: NamedSharding(mesh, spec), specs))


def masked_mean(output, batch):
    """The loss for the outputs of a model."""
    errors = jnp.square(output - batch["x"]).mean(-1)
    return (errors * batch["mask"]).sum() / batch["mask"].sum()


def loss_fn(params, batch):
    """The loss of a model that names no mesh."""
    return masked_mean(jnp.tanh(batch["x"] @ params["up"]) @ params["down"], batch)


def take_step(params=PARAMS, batch=BATCH):
    """The parameters after a step of SGD."""
    up, down, x, mask = map(np.float64, (params["up"], params["down"], batch["x"], batch["mask"]))
    hidden = np.tanh(x @ up)
    of_output = 2 * (hidden @ down - x) * mask[:, None] / (mask.sum() * x.shape[1])
    of_hidden = of_output @ down.T * (1 - hidden**2)
    return {"up": up - RATE * x.T @ of_hidden, "down": down - RATE * hidden.T @ of_output}


def take_local_steps(workers, steps=1):
    """The mean of the models that have each taken some steps on their slice of the batch."""
    models = []
    for x, mask in zip(*(np.split(BATCH[name], workers) for name in ("x", "mask")), strict=True):
        model = PARAMS
        for _ in range(steps):
            model = take_step(model, {"x": x, "mask": mask})
        models.append(model)
    return {name: np.mean([model[name] for model in models], 0) for name in PARAMS}


def assert_close(model, expected):
    """Compares parameters up to the rounding of float32."""
    for name, x in expected.items():
        np.testing.assert_allclose(np.asarray(model[name]), x, atol=2e-6)
