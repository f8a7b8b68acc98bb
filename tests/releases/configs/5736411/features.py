"""What release 0.2.0 added, one feature for each stored run: Flax NNX modules, EMA, sharding, robust means.

jaxdist train features.py --feature ema
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import jaxdist as jd

WORKERS = 4


class Network(nnx.Module):
    """Two layers; with `stateful`, batch normalization and dropout stand between them."""

    def __init__(self, key, *, stateful):
        rngs = nnx.Rngs(key)
        # A bias before a norm has a gradient of zero, whose rounding errors Adam would turn into steps.
        self.body = nnx.Linear(3, 8, use_bias=not stateful, rngs=rngs)
        self.norm = nnx.BatchNorm(8, momentum=0.5, rngs=rngs) if stateful else None
        self.dropout = nnx.Dropout(0.25, rngs=rngs) if stateful else None
        self.head = nnx.Linear(8, 2, rngs=rngs)

    def __call__(self, x):
        hidden = self.body(x)
        if self.norm is not None:
            hidden = self.dropout(self.norm(hidden))
        return self.head(jnp.tanh(hidden))


def task(init, apply, **options):
    """A regression on data that are sorted by their first input, so that they are not IID."""
    x = np.random.default_rng(0).normal(size=(64, 3)).astype(np.float32)
    x = x[np.argsort(x[:, 0])]
    data = {"x": x, "y": np.stack([x.sum(1), x[:, 0] * x[:, 1]], axis=1)}
    shards = np.split(np.arange(64), WORKERS)
    return jd.tasks.Task(
        init=init,
        loss_fn=lambda model, batch, key: (
            jnp.mean((apply(model, batch["x"]) - batch["y"]) ** 2),
            {},
        ),
        stream=jd.data.Stream(data, shards, batch_size=4, seed=0),
        predict=apply,
        example=x[:2],
        **options,
    )


def module(*, stateful, **options):
    """The task with an NNX module."""
    return task(lambda key: Network(key, stateful=stateful), lambda net, x: net(x), **options)


def pytree(**options):
    """The task with a dict of two matrices."""
    return task(
        lambda key: {"body": jax.random.normal(key, (3, 8)) / 2, "head": jnp.full((8, 2), 0.1)},
        lambda params, x: jnp.tanh(x @ params["body"]) @ params["head"],
        **options,
    )


def decayed(is_kernel):
    """AdamW with weight decay on the arrays that `is_kernel(path)` chooses."""

    def mask(params):
        return jax.tree.map_with_path(lambda path, _: is_kernel(path), params)

    return jd.all_reduce(optax.adamw(0.02, weight_decay=2.0, mask=mask))


def features():
    """The algorithm and the task of each feature."""
    inner, outer = optax.adam(0.02), optax.sgd(0.7, momentum=0.6, nesterov=True)
    plain, diloco = jd.all_reduce(inner), jd.diloco(inner, outer, period=4)
    gossip = jd.gossip(inner, jd.topology.ring(WORKERS))
    sparse = jd.compress.error_feedback(jd.compress.chunked_top_k(3, chunk=8, bits=2), decay=0.9)
    clipped = jd.all_reduce(inner, reducer=jd.robust.centered_clipping(0.5))
    median = jd.all_reduce(inner, reducer=jd.robust.median())
    clock = jd.clock.speeds([1.0, 0.9, 0.7, 0.3])
    return {
        "module": (diloco, module(stateful=False)),
        "module_with_state": (gossip, module(stateful=True)),
        "module_in_diloco": (diloco, module(stateful=True)),
        "module_frozen": (plain, module(stateful=True, frozen=["body"])),
        "module_personal": (diloco, module(stateful=True, personal=["head"])),
        # In this release the paths of a module have attributes if it has no state, and keys otherwise.
        "mask_by_attribute": (decayed(lambda p: p[-2].name == "kernel"), module(stateful=False)),
        "mask_by_key": (decayed(lambda p: p[-1].key == "kernel"), module(stateful=True)),
        "personal": (jd.federated(inner, local_steps=4), pytree(personal=["head"])),
        "ema": (jd.averaged(diloco, decay=0.8), pytree()),
        "ema_of_gossip": (jd.averaged(gossip, decay=0.8), pytree()),
        "sharded_by_element": (jd.sharded_all_reduce(inner), pytree()),
        "sharded_by_leaf": (jd.sharded_all_reduce(optax.contrib.muon(0.02), unit="leaf"), pytree()),
        "sparse": (jd.diloco(inner, optax.sgd(1.0), period=4, compressor=sparse), pytree()),
        "centered_clipping": (clipped, pytree()),
        "byzantine": (jd.byzantine(median, [1], jd.attacks.sign_flip()), pytree()),
        "faulty": (jd.faulty(plain, jd.faults.worker_loss(0.25, seed=0)), pytree()),
        "asynchronous_local": (
            jd.asynchronous_local(inner, outer, clock=clock, local_steps=2),
            pytree(),
        ),
    }


def experiment(
    *, feature: str = "module", site: int = 0, folder: str = "", quorum: int = 2
) -> jd.Experiment:
    """The experiment of a feature; with a folder it is one of two jobs that meet there."""
    algorithm, chosen = features()[feature]
    joint = None
    if folder:
        joint = jd.Joint(folder, site=site, sites=2, quorum=quorum, deadline_seconds=200)
    return jd.Experiment(
        algorithm=algorithm,
        task=chosen,
        steps=16,
        workers=WORKERS,
        steps_per_call=2,
        joint=joint,
        writers=(),
    )
