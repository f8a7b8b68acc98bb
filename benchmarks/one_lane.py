"""What a step of jaxdist costs compared with the same step written by hand with `shard_map`.

One worker on each of eight simulated devices. Both steps do the same arithmetic and report the mean
loss. They are run in turn, and the collectives of their lowered programs are compared. Buckets are
off, since nobody writes them by hand; `default` is the step of jaxdist with the buckets it chooses.

    python benchmarks/one_lane.py --quick
"""

import argparse
import json
import os
from pathlib import Path
from typing import Any

os.environ.setdefault("JAX_PLATFORMS", "cpu")
# Simulated devices wait for each other on XLA's pool of threads, which NPROC sizes.
os.environ.setdefault("NPROC", "16")

import jax
import jax.numpy as jnp
import numpy as np
import optax
from bucketing import EXAMPLES, WIDTHS, alternate, loss, parameters, placed
from jax import lax
from jax.sharding import NamedSharding, PartitionSpec

import jaxdist as jd

WORKERS = 8
RATE = 0.01
AXIS = "worker"


def all_reduce_by_hand(params: Any, batch: Any) -> tuple[Any, jax.Array]:
    """One worker's step along the mean gradient; the parameters are everybody's."""
    varying = jax.tree.map(lambda x: lax.pcast(x, AXIS, to="varying"), params)
    (value, _), grads = jax.value_and_grad(loss, has_aux=True)(varying, batch, None)
    mean = jax.tree.map(lambda g: lax.psum(g, AXIS) / WORKERS, grads)
    return jax.tree.map(lambda x, g: x - RATE * g, params, mean), lax.psum(value, AXIS) / WORKERS


def ring_by_hand(params: Any, batch: Any) -> tuple[Any, jax.Array]:
    """One worker's own step, then the mean of the result with those of its two neighbors."""
    (value, _), grads = jax.value_and_grad(loss, has_aux=True)(params, batch, None)
    moved = jax.tree.map(lambda x, g: x - RATE * g, params, grads)

    def mean(x: jax.Array) -> jax.Array:
        up = lax.ppermute(x, AXIS, [(i, (i + 1) % WORKERS) for i in range(WORKERS)])
        down = lax.ppermute(x, AXIS, [(i, (i - 1) % WORKERS) for i in range(WORKERS)])
        third = jnp.float32(1 / 3)
        return third * x + third * up + third * down

    return jax.tree.map(mean, moved), lax.psum(value, AXIS) / WORKERS


def by_hand(one_worker: Any, mesh: jax.sharding.Mesh, *, local: bool) -> Any:
    """The jitted step of all workers; the parameters are `[workers, ...]` if each has its own."""
    where = PartitionSpec(AXIS) if local else PartitionSpec()

    def block(params: Any, batch: Any) -> tuple[Any, dict[str, jax.Array]]:
        mine = jax.tree.map(lambda x: x[0], params) if local else params
        mine, value = one_worker(mine, jax.tree.map(lambda x: x[0], batch))
        return jax.tree.map(lambda x: x[None], mine) if local else mine, {"loss": value}

    mapped = jax.shard_map(
        block, mesh=mesh, in_specs=(where, PartitionSpec(AXIS)), out_specs=(where, PartitionSpec())
    )
    return jax.jit(mapped, donate_argnums=0)


def compare(
    algorithm: jd.Algorithm, one_worker: Any, *, local: bool, rounds: int
) -> dict[str, Any]:
    """Times both steps in turn, and compares their collectives and their results."""
    draw = np.random.default_rng(1)
    arrays = [draw.normal(size=(WORKERS, EXAMPLES, n)).astype(np.float32) for n in (784, 10)]
    steps, sent, ends = {}, {}, {}
    for name in ("hand", "again", "jaxdist", "default"):
        trainer = jd.execute(
            algorithm, loss, workers=WORKERS, bucket_bytes=None if name == "default" else 0
        )
        batch = [placed(x, trainer.mesh) for x in arrays]
        function, state = trainer.compiled, trainer.init(parameters(WIDTHS["mlp"]))
        if name in ("hand", "again"):
            function = by_hand(one_worker, trainer.mesh, local=local)
            state = points(trainer, state, local)
        lowered = function.lower(state, batch)
        sent[name] = sorted((c.kind, c.dtype, c.shape) for c in jd.audit.collectives(lowered))
        compiled = lowered.compile()
        steps[name] = compiled, jax.tree.map(jnp.copy, state), batch
        end = compiled(state, batch)[0]
        ends[name] = points(trainer, end, local) if isinstance(end, jd.State) else end
    gaps = jax.tree.map(lambda a, b: float(jnp.abs(a - b).max()), ends["hand"], ends["jaxdist"])
    seconds = {name: np.array(times) for name, times in alternate(steps, rounds).items()}
    return {
        "milliseconds": {name: 1e3 * float(np.median(times)) for name, times in seconds.items()},
        "ratio": {n: float(np.median(times / seconds["hand"])) for n, times in seconds.items()},
        "collectives": {name: len(collectives) for name, collectives in sent.items()},
        "same_collectives": sent["hand"] == sent["jaxdist"],
        "largest_difference": max(jax.tree.leaves(gaps)),
    }


def points(trainer: jd.Trainer, state: jd.State, local: bool) -> Any:
    """The parameters of a state, laid out for the hand-written step."""
    where = NamedSharding(trainer.mesh, PartitionSpec(AXIS) if local else PartitionSpec())
    values = trainer.gradient_at(state) if local else trainer.readout(state)
    return jax.device_put(values, where)


def main() -> None:
    """Measures, prints a table, writes JSON."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--quick", action="store_true", help="fewer rounds")
    parser.add_argument("--output", type=Path, help="write everything as JSON")
    given = parser.parse_args()
    jax.config.update("jax_num_cpu_devices", WORKERS)
    sgd, rounds = optax.sgd(RATE), 20 if given.quick else 100
    ring = jd.gossip(sgd, jd.topology.ring(WORKERS))
    results = {
        "all_reduce": compare(jd.all_reduce(sgd), all_reduce_by_hand, local=False, rounds=rounds),
        "ring": compare(ring, ring_by_hand, local=True, rounds=rounds),
    }
    print("algorithm   step         ms  ratio  collectives")
    for algorithm, result in results.items():
        for step, ms in result["milliseconds"].items():
            count = result["collectives"][step]
            print(f"{algorithm:11} {step:8} {ms:6.2f} {result['ratio'][step]:6.2f} {count:12}")
        same = "the same" if result["same_collectives"] else "DIFFERENT"
        print(f"  collectives {same}; results differ by at most {result['largest_difference']:.1e}")
    if given.output:
        given.output.write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()
