"""Data parallelism written by hand in JAX, a process for each worker: one flat gradient a step.

The variant says how gradients are averaged: by `pmean`, or `pairwise`, as jaxdist does on one host.
"""

import os
from functools import partial

import jax
import jax_ranks
import numpy as np
import optax
from jax.flatten_util import ravel_pytree
from jax.sharding import AxisType, NamedSharding, PartitionSpec
from jax_models import loss
from protocol import asked
from workloads import LEARNING_RATE, batches, parameters

work, variant = asked()
# XLA would have a thread for every core in each process; PyTorch's processes share the cores too.
os.environ.setdefault("NPROC", str(max(1, (os.cpu_count() or 1) // work.workers)))
jax_ranks.join()
rule = optax.adam(LEARNING_RATE)
mesh = jax.make_mesh((work.workers,), ("worker",), axis_types=(AxisType.Auto,))
everywhere, by_worker = (NamedSharding(mesh, PartitionSpec(*axes)) for axes in ((), ("worker",)))


def mean(x):
    """The mean over the processes."""
    is_large = work.workers > 2 and x.nbytes > 1 << 20
    if variant == "pmean" or work.workers.bit_count() > 1 or is_large:
        return jax.lax.pmean(x, "worker")
    for bit in range(work.workers.bit_length() - 1):
        x += jax.lax.ppermute(x, "worker", [(i, i ^ (1 << bit)) for i in range(work.workers)])
    return x / work.workers


@partial(jax.jit, donate_argnums=0)
@partial(
    jax.shard_map,
    mesh=mesh,
    in_specs=(PartitionSpec(), PartitionSpec("worker")),
    out_specs=PartitionSpec(),
    check_vma=False,
)
def step(state, batch):
    """A step of Adam; the loss travels with the gradient."""
    params, memory = state
    flat, unravel = ravel_pytree(jax.value_and_grad(partial(loss, work.model))(params, batch))
    value, grads = unravel(mean(flat))
    updates, memory = rule.update(grads, memory, params)
    return (optax.apply_updates(params, updates), memory), value


def placed(x):
    """The share of this process of a batch, on its device."""
    size = len(x) // work.workers
    mine = x[jax.process_index() * size :][:size]
    return jax.make_array_from_process_local_data(by_worker, mine, x.shape)


whole = tuple(map(jax_ranks.mapped, batches(work)))
rows = [*zip(*whole, strict=True)]
params = jax.tree.map(
    lambda x: jax.make_array_from_process_local_data(everywhere, x), parameters(work.model)
)
state = params, jax.jit(rule.init, out_shardings=everywhere)(params)


def turn():
    """The steps of a round."""
    global state
    for _ in range(work.repeats):
        for batch in rows:
            state, _ = step(state, jax.tree.map(placed, batch))
    jax.block_until_ready(state)


def first_loss():
    """The loss on the first batch."""
    local = jax.tree.map(np.asarray, state[0])
    return loss(work.model, local, (whole[0][0], whole[1][0]))


jax_ranks.run(turn, first_loss)
