"""The cases of `scaling.py`: every algorithm, compressor, aggregator and feature, from their catalogues."""

import dataclasses
import inspect
from collections.abc import Callable
from typing import Any

import cases
import jax.numpy as jnp
import optax

import jaxdist as jd

C = jd.compress
INNER, OUTER = optax.sgd(0.1, momentum=0.5), optax.sgd(0.7, momentum=0.5)
# The stacked layers have the name by which `cases` cuts them into fragments.
BLOCKS = "1"


def model_of(up, down, embedding):
    """A model with three of the names that `gpt_sharding` knows."""
    blocks = {"mlp_up": {"kernel": up}, "mlp_down": {"kernel": down}}
    return {BLOCKS: blocks, "token_embedding": embedding}


@dataclasses.dataclass(frozen=True, eq=False)
class Case:
    """`make(workers)` -> the algorithm; further options of `jd.execute`; the fewest workers that it takes."""

    make: Callable[[int], jd.Algorithm]
    options: dict[str, Any] | None = None
    workers: int = 4


def diloco(workers=None, inner=INNER, **options):
    return jd.diloco(inner, OUTER, period=2, **options)


def gossip(workers, inner=INNER, **options):
    return jd.gossip(inner, jd.topology.ring(workers), **options)


def federated(inner=INNER, outer=OUTER, **options):
    return jd.federated(inner, outer, local_steps=2, **options)


def streaming(fragments, **options):
    return Case(
        lambda W: jd.streaming_diloco(INNER, OUTER, period=2, fragments=fragments, **options)
    )


def made_by(module, kind):
    """What each public function of a module that returns this type makes, with 1 for every argument."""
    made = {}
    for name, function in inspect.getmembers(module, inspect.isfunction):
        signature = inspect.signature(function)
        if name[0] != "_" and getattr(signature.return_annotation, "__name__", "") == kind:
            required = [x.name for x in signature.parameters.values() if x.default is x.empty]
            made[name] = function(**dict.fromkeys(required, 1))
    return made


def private(workers):
    noise = jd.privacy.gaussian_noise(norm=1.0, multiplier=0.1, clients=4, seed=0)
    return federated(jd.privacy.clipped(INNER, norm=1.0), optax.chain(noise, OUTER))


def schedule_free(workers):
    inner = optax.contrib.schedule_free(optax.sgd(0.05), 0.05)
    return jd.with_eval_params(gossip(workers, inner), optax.contrib.schedule_free_eval_params)


ALGORITHMS = {
    f"{name}: {label}": Case(cases.case(name, label).make, workers=8 if name == "federated" else 4)
    for name, label in cases.ALL
} | {
    # These labels must have the structure of the model.
    "streaming_diloco: a fragment a step, by label": streaming(model_of(*"bab"), delay=1),
    "streaming_diloco: spread": streaming(jd.layers(BLOCKS, 2, spread=True), delay=1),
    "federated: a pool": Case(lambda W: federated(clients=24, correction=jd.scaffold())),
    "sharded_all_reduce: matrices": Case(
        lambda W: jd.sharded_all_reduce(optax.adafactor(0.01, momentum=0.9))
    ),
    "federated: clipped": Case(lambda W: federated(clip=1.0)),
}

USES = {
    "all_reduce": lambda W, x: jd.all_reduce(INNER, compressor=x),
    "feedback": lambda W, x: diloco(compressor=C.error_feedback(x)),
}
COMPRESSORS = {
    f"{name}: {use}": Case(lambda W, make=make, using=using: using(W, make()))
    for name, make in C.CATALOGUE.items()
    for use, using in USES.items()
} | {
    "int8: gossip": Case(lambda W: gossip(W, compressor=C.int8())),
    "power_sgd: all_reduce": Case(lambda W: jd.all_reduce(INNER, reducer=C.power_sgd(4))),
}

AGGREGATORS = {
    f"robust: {name}": Case(lambda W, x=x: diloco(reducer=x), workers=8 if name == "krum" else 4)
    for name, x in made_by(jd.robust, "Robust").items()
}

TABLE = ["token_embedding"]


# Each name begins with a row of `algorithms/features/feature_pairs.py`.
def halve_table(model):
    return {name: x / 2 if name in TABLE else x for name, x in model.items()}


FEATURES = {
    "frozen": Case(diloco, {"frozen": TABLE}),
    "mutable": Case(diloco, {"mutable": TABLE}),
    "mutable: averaged": Case(diloco, {"mutable": TABLE, "average_mutable": True}),
    "personal": Case(diloco, {"personal": TABLE}),
    "personal: a pool": Case(lambda W: federated(clients=24), {"personal": TABLE}),
    "personal: a robust pool": Case(
        lambda W: federated(clients=24, reducer=jd.robust.median()), {"personal": TABLE}
    ),
    "ema: diloco": Case(lambda W: jd.averaged(diloco(), decay=0.6)),
    "ema: gossip": Case(lambda W: jd.averaged(gossip(W), decay=0.6)),
    "pruning: magnitude": Case(lambda W: diloco(inner=jd.pruning.magnitude(INNER, 0.5, every=1))),
    "pruning: structured": Case(lambda W: jd.all_reduce(jd.pruning.structured(INNER, every=1))),
    "after_update": Case(diloco, {"mutable": TABLE, "after_update": halve_table}),
    "skipping": Case(lambda W: diloco(inner=optax.apply_if_finite(INNER, 3))),
    "privacy": Case(private),
    "faults: workers": Case(lambda W: jd.faulty(diloco(), jd.faults.workers_lost([1]))),
    "faults: links": Case(lambda W: jd.faulty(gossip(W), jd.faults.link_loss(0.3, seed=0))),
    **{
        f"byzantine: {name}": Case(lambda W, x=x: jd.byzantine(diloco(), [0], x))
        for name, x in made_by(jd.attacks, "Attack").items()
    },
    "simulated_time": Case(lambda W: jd.timed(diloco(), jd.clock.constant(W))),
    "schedule_free": Case(schedule_free),
    "accumulation": Case(diloco, {"accumulate": 2}),
    "compute_dtype": Case(diloco, {"compute_dtype": jnp.bfloat16}),
    "fsdp: reproducible": Case(diloco, {"reproducible": True}),
    "fsdp: reports": Case(diloco, {"finite": True, "gradient_norm": True}),
    "fsdp: overlap": Case(streaming(2, delay=1).make, {"overlap": True}),
}

GROUPS = {
    "algorithms": ALGORITHMS,
    "compressors": COMPRESSORS,
    "aggregators": AGGREGATORS,
    "features": FEATURES,
}
CASES = {name: case for group in GROUPS.values() for name, case in group.items()}
