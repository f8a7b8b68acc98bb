"""Four workers learn to predict clicks with DLRM, each on one device, or on several if its tables are large.

    jaxdist train configs/recommend_dlrm.py                                          # small tables, here
    jaxdist train configs/recommend_dlrm.py --workers 2 --fsdp 2 --model 2           # on 8 devices
    jaxdist inspect configs/recommend_dlrm.py --target v5p:4x4x4 --workers 1 --fsdp 64 --size 105GB --bfloat16

The clicks are synthetic: 200,000 for training, each used once, and 20,000 for testing, with 13 numbers and 26
categories. Nothing is downloaded.

The tables are sharded over the axes `fsdp` and `model` by `jd.models.dlrm_sharding`. In float32 the steps
equal those on one device to 1e-5. Workers exchange whole tables, so large ones need one worker or DiLoCo.
`jaxdist inspect` shows what large models need on TPUs; only the default size has been trained.
"""

from typing import Literal, NamedTuple

import jax.numpy as jnp
import optax

import jaxdist as jd


class Size(NamedTuple):
    """The sizes of a DLRM: rows of the tables, width of the vectors, hidden layers of both MLPs."""

    rows: tuple[int, ...]
    width: int
    bottom: tuple[int, ...]
    top: tuple[int, ...]


# The tables of the recommendation benchmark of MLPerf Training 3.0, for the clicks of Criteo, by size.
LARGE = (3, 4, 10, 14, 36, 63, 108, 155, 976, 1_543, 2_209, 7_122, 7_424, 11_938, 12_973, 17_295)
LARGE += (20_265, 39_060, 405_282, 590_152, 3_067_956, *5 * (40_000_000,))
SIZES = {
    "small": Size(jd.data.clicks.ROWS, 16, (64,), (64,)),
    "105GB": Size(LARGE, 128, (512, 256), (1024, 1024, 512, 256)),
}


def experiment(
    *,
    algorithm: Literal["all_reduce", "compressed", "diloco", "gossip"] = "all_reduce",
    size: Literal["small", "105GB"] = "small",
    workers: int = 4,
    fsdp: int = 1,
    model: int = 1,
    bfloat16: bool = False,
    learning_rate: float = 0.02,
    period: int = 20,
    ratio: float = 0.04,
    batch_size: int = 128,
    steps: int = 390,
    seed: int = 0,
) -> jd.Experiment:
    """Four workers learn to predict clicks with DLRM, each on one device or on several.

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
      ratio: the share of a gradient's entries that is sent

    Memory options:
      model: the size of the mesh axis "model"; a worker has --fsdp times as many devices
      fsdp: the devices over which FSDP spreads each worker
      bfloat16: compute in bfloat16; the weights stay float32
    """
    rule = optax.adagrad(learning_rate, initial_accumulator_value=0.0)
    algorithms = {
        "all_reduce": lambda: jd.all_reduce(rule),
        "compressed": lambda: jd.all_reduce(
            rule, compressor=jd.compress.error_feedback(jd.compress.top_k(ratio))
        ),
        "diloco": lambda: jd.diloco(
            rule, optax.sgd(0.7, momentum=0.9, nesterov=True), period=period
        ),
        "gossip": lambda: jd.gossip(rule, jd.topology.ring(workers)),
    }
    dlrm = jd.models.DLRM(**SIZES[size]._asdict(), dtype=jnp.bfloat16 if bfloat16 else None)
    return jd.Experiment(
        algorithm=algorithms[algorithm](),
        task=jd.tasks.clicks(workers, model=dlrm, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=130,
        execution=jd.Execution(
            model_axes=(("fsdp", fsdp), ("model", model)),
            sharding=jd.models.dlrm_sharding(fsdp=fsdp, model=model),
        ),
    )
