"""The memory of one device under FSDP for each kind of algorithm, at the sizes of Llama 3 8B and 70B.

Steps are compiled for CPUs from shapes, and never run. The loss has no activations, so the figures are the
algorithm's own: its state, the gradient and its temporaries.
"""

import sys
from typing import Any

import jax
import jax.numpy as jnp
import optax

import jaxdist as jd
from configs import language_model
from jaxdist.plan import targets

WORKERS = 4
MODELS: dict[str, dict[str, Any]] = {
    "8B": {"layers": 32, "heads": 32, "width": 4096, "hidden": 14336},
    "70B": {"layers": 80, "heads": 64, "width": 8192, "hidden": 28672},
}
# A model, and the devices of one worker.
COLUMNS = ("8B", 4), ("8B", 16), ("70B", 64)
# These options give slower code with the same memory, and compile up to eight times as fast.
QUICKLY: dict[str, Any] = {
    "xla_backend_optimization_level": 0,
    "xla_llvm_disable_expensive_passes": True,
}


def algorithms() -> dict[str, jd.Algorithm]:
    """The algorithm of each row; its optimizer is AdamW unless the name has another."""
    adamw, outer = optax.adamw(1e-4), optax.sgd(0.7, momentum=0.9)
    muon = language_model.make_optimizer("muon", optax.constant_schedule(1e-4), 0.9)
    ring, clock = jd.topology.ring(WORKERS), jd.clock.speeds([1.0, 1.0, 1.0, 0.5])
    sign = jd.compress.error_feedback(jd.compress.sign())
    sparse = jd.compress.error_feedback(jd.compress.chunked_top_k(64, chunk=4096, bits=2))
    fragments = jd.layers("blocks", 4, spread=True)

    def diloco(inner: optax.GradientTransformation = adamw, **options: Any) -> jd.Algorithm:
        return jd.diloco(inner, outer, period=32, **options)

    return {
        "all-reduce": jd.all_reduce(adamw),
        "all-reduce, bfloat16": jd.all_reduce(adamw, compressor=jd.compress.cast(jnp.bfloat16)),
        "all-reduce, pruning": jd.all_reduce(jd.pruning.magnitude(adamw, 0.5, every=20)),
        "ZeRO-1": jd.sharded_all_reduce(adamw),
        "DiLoCo": diloco(),
        "DiLoCo, int8": diloco(compressor=jd.compress.int8()),
        "DiLoCo, sign": diloco(compressor=sign),
        "DiLoCo, sign, Muon": diloco(muon, compressor=sign),
        "DiLoCo, chunked top-k": diloco(compressor=sparse),
        "DiLoCo, median": diloco(reducer=jd.robust.median()),
        "streaming DiLoCo": jd.streaming_diloco(
            adamw, outer, period=32, fragments=fragments, delay=1
        ),
        "gossip": jd.gossip(adamw, ring),
        "gossip, int8": jd.gossip(adamw, ring, compressor=jd.compress.int8()),
        "pairwise": jd.pairwise(adamw, ring, clock=clock),
        "Downpour, SGD": jd.downpour(optax.sgd(0.1), clock=clock),
    }


def loss_fn(params: Any, batch: jax.Array, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
    """A loss that gives every parameter a gradient."""
    return sum(jnp.mean(x**2) for x in jax.tree.leaves(params)) * batch.mean(), {}


def peak_bytes(algorithm: jd.Algorithm, size: str, fsdp: int) -> int:
    """The peak memory of one device in a step."""
    model = jd.models.Llama(**MODELS[size], kv_heads=8, vocabulary=128256, tied=False)
    params = jax.eval_shape(model.init, jax.random.key(0), jnp.zeros((1, 8), int))["params"]
    mesh = jd.make_mesh((WORKERS, fsdp), ("worker", "fsdp"), devices=jax.devices("cpu"))
    sharding = jd.models.gpt_sharding(fsdp=fsdp)
    trainer = jd.execute(algorithm, loss_fn, workers=WORKERS, mesh=mesh, sharding=sharding)
    batch = jax.ShapeDtypeStruct((WORKERS, fsdp), jnp.float32)
    return jd.audit.inspect(trainer.lower(params, batch).compile(QUICKLY)).peak_bytes


def cell(algorithm: jd.Algorithm, size: str, fsdp: int) -> str:
    """The peak in gigabytes, unless the algorithm rejects arrays of this size."""
    try:
        return f"{peak_bytes(algorithm, size, fsdp) / 1e9:.1f}"
    except jd.Refused as error:
        print(error, file=sys.stderr)
        return "rejected"


def measure(*, rows: tuple[str, ...] = ()) -> str:
    """The gigabytes that each device of a worker needs in a step.

    Args:
      rows: the names of some rows, such as 'DiLoCo, sign' (default: all)
    """
    targets.devices(f"cpu:{WORKERS * max(fsdp for _, fsdp in COLUMNS)}")
    known = algorithms()
    if unknown := [row for row in rows if row not in known]:
        raise jd.Refused(f"--rows {unknown[0]!r}: expected some of {[*known]}")
    heads = " | ".join(f"{size} on {fsdp} devices" for size, fsdp in COLUMNS)
    lines = [f"| GB on each device of a worker | {heads} |", "|---|" + "--:|" * len(COLUMNS)]
    for row in rows or known:
        cells = " | ".join(cell(known[row], *column) for column in COLUMNS)
        lines.append(f"| {row} | {cells} |")
        print(lines[-1], file=sys.stderr, flush=True)
    return "\n".join(lines)
