"""Whether joining small leaves into flat buffers pays, by backend.

Every bucket size of a setting is a compiled step of its own. The steps are run in turn, a few of
each in every round, and each is compared with the step without buckets of the same round: what else
the machine does then falls on all of them alike. `again` is a second step without buckets; how far
its ratio is from one is what the measurement can not resolve.

    python -m benchmarks bucketing --quick
    python -m benchmarks bucketing --backends gloo --output bucketing.json
"""

import argparse
import itertools
import json
import os
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding, PartitionSpec

import jaxdist as jd

BUCKETS = {"0": 0, "again": 0, "4Ki": 1 << 12, "16Ki": 1 << 14, "64Ki": 1 << 16}
BUCKETS |= {"1Mi": 1 << 20, "64Mi": 64 << 20}
# Simulated devices of one process, or processes with one device each.
WORKERS = {"simulated": 8, "gloo": 2}
WIDTHS = {
    "mlp": [784, 64, 10],  # 4 leaves: 196 KiB, 2.5 KiB and two biases
    "stack": [32] * 16,  # 30 leaves: 15 of 4 KiB, 15 of 128 B
    "wide": [784, 1024, 1024, 10],  # 6 leaves: 3 and 4 MiB, 40 KiB and three biases
}
EXAMPLES = 4
STEPS_A_TURN = 5


def parameters(widths: list[int]) -> Any:
    """The layers of a multilayer perceptron, drawn from a fixed seed."""
    draw = np.random.default_rng(0)
    return [
        {"w": jnp.asarray(draw.normal(0, m**-0.5, (m, n)), jnp.float32), "b": jnp.zeros(n)}
        for m, n in itertools.pairwise(widths)
    ]


def loss(params: Any, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
    """Mean squared distance from the targets."""
    x, targets = batch
    for layer in params:
        x = jnp.tanh(x @ layer["w"] + layer["b"])
    return jnp.mean((x - targets) ** 2), {}


def algorithms(workers: int) -> dict[str, jd.Algorithm]:
    """One reduction, two permutations in every step, and one permutation in a switch of rounds."""
    sgd = optax.sgd(0.01)
    return {
        "all_reduce": jd.all_reduce(sgd),
        "ring": jd.gossip(sgd, jd.topology.ring(workers)),
        "one_peer": jd.gossip(sgd, jd.topology.one_peer_exponential(workers)),
    }


def placed(x: np.ndarray, mesh: jax.sharding.Mesh) -> jax.Array:
    """Puts `[workers, ...]` on the workers; each process touches its own rows only."""
    where = NamedSharding(mesh, PartitionSpec("worker"))
    return jax.make_array_from_callback(x.shape, where, lambda index: x[index])


def prepare(
    algorithm: jd.Algorithm, widths: list[int], workers: int, buckets: dict[str, int]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Compiles a step for every bucket size, and says what is known of it before it runs."""
    draw = np.random.default_rng(1)
    shapes = [(workers, EXAMPLES, n) for n in (widths[0], widths[-1])]
    arrays = [draw.normal(size=shape).astype(np.float32) for shape in shapes]
    steps, facts, first = {}, {}, None
    for name, size in buckets.items():
        trainer = jd.execute(algorithm, loss, workers=workers, bucket_bytes=size)
        first = trainer.init(parameters(widths)) if first is None else first
        batch = [placed(x, trainer.mesh) for x in arrays]
        lowered = trainer.compiled.lower(first, batch)
        start = time.perf_counter()
        compiled = lowered.compile()
        facts[name] = dict(compile_seconds=time.perf_counter() - start)
        facts[name] |= dict(collectives=len(jd.audit.collectives(lowered)))
        # The step donates its state, so each has one of its own.
        steps[name] = compiled, jax.tree.map(jnp.copy, first), batch
    return steps, facts


def alternate(steps: dict[str, Any], rounds: int) -> dict[str, list[float]]:
    """Seconds a step, of every step in every round; the first round only warms up.

    The first of a round changes from round to round. All processes agree on the order.
    """
    names, states = list(steps), {name: pair[1] for name, pair in steps.items()}
    seconds = {name: [] for name in names}
    for number in range(rounds + 1):
        turn = number % len(names)
        for name in names[turn:] + names[:turn]:
            compiled, _, batch = steps[name]
            start = time.perf_counter()
            for _ in range(STEPS_A_TURN):
                states[name], metrics = compiled(states[name], batch)
            jax.block_until_ready((states[name], metrics))
            if number:
                seconds[name].append((time.perf_counter() - start) / STEPS_A_TURN)
    return seconds


def measure(backend: str, *, quick: bool) -> list[dict[str, Any]]:
    """All rows of the table of one backend; every process of it calls this."""
    workers, rows = WORKERS[backend], []
    buckets = {name: BUCKETS[name] for name in (("0", "again", "16Ki") if quick else BUCKETS)}
    for model in ("mlp", "stack") if quick else WIDTHS:
        for name, algorithm in algorithms(workers).items():
            if quick and name == "one_peer":
                continue
            steps, facts = prepare(algorithm, WIDTHS[model], workers, buckets)
            seconds = alternate(steps, 4 if quick else 12 if model == "wide" else 30)
            for bucket, times in seconds.items():
                ratios = np.array(times) / np.array(seconds["0"])
                quartiles = np.quantile(ratios, [0.25, 0.5, 0.75]).tolist()
                row = dict(backend=backend, model=model, algorithm=name, bucket=bucket)
                row |= dict(milliseconds=1e3 * float(np.median(times)), quartiles=quartiles)
                rows.append(row | dict(ratio=quartiles[1]) | facts[bucket])
    return rows


def run(backend: str, *, quick: bool) -> list[dict[str, Any]]:
    """Measures a backend in processes of its own, and returns what the first of them found."""
    processes = WORKERS[backend] if backend == "gloo" else 1
    surroundings = dict(JAX_PLATFORMS="cpu", JAX_NUM_CPU_DEVICES=str(WORKERS[backend] // processes))
    if processes == 1:
        # Simulated devices wait for each other on XLA's pool of threads, which NPROC sizes.
        surroundings["NPROC"] = "16"
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    command = [sys.executable, __file__, *["--quick"] * quick, "--child", backend, str(port)]
    options = dict(env=os.environ | surroundings, stdout=subprocess.PIPE, text=True)
    children = [subprocess.Popen([*command, str(i)], **options) for i in range(processes)]
    try:
        out = children[0].communicate(timeout=1200)[0]
        if any(child.wait(timeout=60) for child in children):
            raise RuntimeError(f"a process of {backend} failed, see above")
    finally:
        for child in children:
            child.kill()
    return json.loads(out.splitlines()[-1])


def child(backend: str, port: str, process: str, *, quick: bool) -> None:
    """What a started process does: joins the others, measures, and prints JSON."""
    if backend == "gloo":
        address = f"127.0.0.1:{port}"
        limits = dict(initialization_timeout=30, shutdown_timeout_seconds=10)
        jax.distributed.initialize(
            address, WORKERS[backend], int(process), coordinator_bind_address=address, **limits
        )
    rows = measure(backend, quick=quick)
    if process == "0":
        print(json.dumps(rows))


def main() -> None:
    """Measures, prints a table and writes JSON."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--backends", nargs="+", choices=WORKERS, default=list(WORKERS))
    parser.add_argument("--quick", action="store_true", help="fewer settings and rounds")
    parser.add_argument("--output", type=Path, help="write all rows as JSON")
    parser.add_argument("--child", nargs=3, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.child:
        return child(*given.child, quick=given.quick)
    rows = []
    print("backend    model  algorithm   bucket  collectives  compile s       ms  ratio  quartiles")
    for backend in given.backends:
        rows += (results := run(backend, quick=given.quick))
        for r in results:
            print(
                f"{r['backend']:10} {r['model']:6} {r['algorithm']:11} {r['bucket']:>6} "
                f"{r['collectives']:12} {r['compile_seconds']:10.2f} {r['milliseconds']:8.2f} "
                f"{r['ratio']:6.2f}  {r['quartiles'][0]:.2f}-{r['quartiles'][2]:.2f}",
                flush=True,
            )
    if given.output is not None:
        given.output.write_text(json.dumps(rows, indent=1) + "\n")


if __name__ == "__main__":
    main()
