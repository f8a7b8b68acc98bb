"""jaxdist with its default layout.

The variant is a list of words: `step` or `steps`, the method of the trainer; `host`, if the batches are NumPy
arrays and not placed on the devices before; `ranks`, if each worker has a process of its own.
"""

import os

import jax
import jax_models
import jax_ranks
import optax
from protocol import asked, serve
from workloads import LEARNING_RATE, LOCAL_LEARNING_RATE, batches, parameters

import jaxdist as jd

work, variant = asked()
words = variant.split()
if "ranks" in words:
    # jaxdist divides the cores by itself, but takes network namespaces for separate hosts.
    os.environ.setdefault("NPROC", str(max(1, (os.cpu_count() or 1) // work.workers)))
    jax_ranks.join()
local = optax.sgd(LOCAL_LEARNING_RATE)
if work.rule == "fedavg":
    algorithm = jd.federated(local, local_steps=work.steps)
elif work.rule == "gossip":
    pairs = jd.topology.one_peer_hypercube(work.workers)
    algorithm = jd.gossip(local, pairs, order="combine_while_adapt")
elif work.rule == "diloco":
    outer = optax.sgd(0.7, momentum=0.9, nesterov=True)
    algorithm = jd.diloco(optax.adam(LEARNING_RATE), outer, period=work.steps)
else:
    algorithm = jd.all_reduce(optax.adam(LEARNING_RATE))


def loss(params, batch, key):
    """Of one worker."""
    return jax_models.loss(work.model, params, batch), {}


# Decent-DP averages no loss over the processes.
metrics = "workers" if work.rule == "gossip" else "mean"
trainer = jd.execute(algorithm, loss, workers=work.workers, metrics=metrics)
whole = tuple(map(jax_ranks.mapped, batches(work)))
split = tuple(x.reshape(work.steps, work.workers, -1, *x.shape[2:]) for x in whole)
state = trainer.init(parameters(work.model))
if "steps" in words:
    advance, calls = trainer.steps, [split]
else:
    advance, calls = trainer.step, [*zip(*split, strict=True)]
if "host" not in words:
    calls = [trainer.put_batch(batch, leading=int("steps" in words)) for batch in calls]


def turn():
    """The steps of a round."""
    global state
    for _ in range(work.repeats):
        for batch in calls:
            state, _ = advance(state, batch)
    jax.block_until_ready(state)


serving = jax_ranks.run if "ranks" in words else serve
serving(turn, lambda: loss(trainer.readout(state), (whole[0][0], whole[1][0]), None)[0])
