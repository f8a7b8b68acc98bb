"""A GPT of any size, each worker spread over several devices: DiLoCo, gossip or all-reduce between them.

    jaxdist train configs/gpt_sharded.py                                            # two small models, here
    jaxdist train configs/gpt_sharded.py --fsdp 8 --size 1B --batch-size 8 --bfloat16    # on 16 chips
    jaxdist inspect configs/gpt_sharded.py --target v5p:4x4x4 --workers 8 --fsdp 8 --size 1B --bfloat16

Every worker has its own copy of the model, split over the mesh axes `fsdp` and `model` by the rules of
`jd.models.gpt_sharding`. In float32 the steps equal those on one device to 1e-5 (tests/models/test_gpt.py).
`jaxdist inspect` shows what larger models need on TPUs; only the default size has been trained.
"""

from typing import Literal, NamedTuple

import jax.numpy as jnp
import optax

import jaxdist as jd


class Size(NamedTuple):
    """The sizes of a GPT."""

    layers: int
    heads: int
    width: int
    context: int
    vocabulary: int


# Vocabularies of GPT-2, filled up to a multiple of 128 so that every number of devices divides them.
SIZES = {
    "small": Size(2, 4, 128, 64, 256),
    "124M": Size(12, 12, 768, 1024, 50304),
    "1B": Size(24, 16, 2048, 1024, 50304),
    "7B": Size(32, 32, 4096, 1024, 50304),
}


def experiment(
    *,
    algorithm: Literal["diloco", "gossip", "all_reduce"] = "diloco",
    size: Literal["small", "124M", "1B", "7B"] = "small",
    workers: int = 2,
    fsdp: int = 1,
    model: int = 1,
    bfloat16: bool = False,
    learning_rate: float = 3e-3,
    period: int = 20,
    batch_size: int = 8,
    steps: int = 200,
    seed: int = 0,
) -> jd.Experiment:
    """A GPT of any size, each worker spread over several devices: DiLoCo, gossip or all-reduce between them.

    Model options:
      size: the size of the model

    Training options:
      steps: the number of steps
      batch_size: the examples per worker and step
      learning_rate: the learning rate of each worker's optimizer
      seed: the seed of the initial model and of the batches

    Algorithm options:
      algorithm: the distributed algorithm
      workers: the number of workers, each with its own part of the data
      period: the local steps between two exchanges

    Memory options:
      model: the devices for tensor parallelism; a worker has --fsdp times as many
      fsdp: the devices over which FSDP spreads each worker
      bfloat16: compute in bfloat16; the weights stay float32
    """
    rule = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(learning_rate))
    algorithms = {
        "diloco": lambda: jd.diloco(
            rule, optax.sgd(0.7, momentum=0.9, nesterov=True), period=period
        ),
        "gossip": lambda: jd.gossip(rule, jd.topology.ring(workers)),
        "all_reduce": lambda: jd.all_reduce(rule),
    }
    gpt = jd.models.GPT(
        **SIZES[size]._asdict(),
        dtype=jnp.bfloat16 if bfloat16 else None,
        remat=size != "small",
    )
    return jd.Experiment(
        algorithm=algorithms[algorithm](),
        task=jd.tasks.text(workers, model=gpt, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=steps,
        execution=jd.Execution(
            model_axes=(("fsdp", fsdp), ("model", model)),
            sharding=jd.models.gpt_sharding(fsdp=fsdp, model=model),
            spread_examples="auto",
        ),
    )
