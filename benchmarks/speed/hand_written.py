"""Data parallelism compared with the same steps written by hand: an MLP, Adam, two workers.

By hand the whole batch is on one device, or half of it on each of two devices, with a `psum` of the
gradients.
"""

import itertools
import os
from collections.abc import Callable
from typing import Any

os.environ.setdefault("JAX_PLATFORMS", "cpu")
# Simulated devices wait for each other on XLA's pool of threads, which NPROC sizes.
os.environ.setdefault("NPROC", "4")

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.sharding import NamedSharding, PartitionSpec

import jaxdist as jd
from benchmarks.harness import alternating
from jaxdist.execution.sharding.state_sharding import default_mesh
from jaxdist.utils.timing import time_in_turns

WORKERS, WIDTHS, STEPS = 2, (784, 64, 10), 50
RULE = optax.adam(1e-3)
Turn = Callable[[], Any]


def parameters() -> Any:
    """784-64-10, drawn from a fixed seed."""
    draw = np.random.default_rng(0).normal
    pairs = itertools.pairwise(WIDTHS)
    return [{"w": jnp.float32(draw(0, m**-0.5, (m, n))), "b": jnp.zeros(n)} for m, n in pairs]


def loss(params: Any, batch: Any, key: Any) -> tuple[jax.Array, dict[str, Any]]:
    """The cross entropy of ten classes."""
    x, labels = batch
    first, last = params
    hidden = jax.nn.relu(x @ first["w"] + first["b"])
    logits = hidden @ last["w"] + last["b"]
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean(), {}


def examples(batch: int) -> tuple[np.ndarray, np.ndarray]:
    """Batches for some steps, `[steps, batch, ...]`."""
    draw = np.random.default_rng(1)
    x = draw.normal(size=(STEPS, batch, WIDTHS[0])).astype(np.float32)
    return x, draw.integers(0, WIDTHS[-1], (STEPS, batch)).astype(np.int32)


def by_hand(batch: int, mesh: jax.sharding.Mesh) -> tuple[Turn, Turn]:
    """A scan over all steps, and a call for each of them."""
    devices = mesh.size

    def step(state: Any, rows: Any) -> tuple[Any, jax.Array]:
        params, memory = state
        varying = jax.tree.map(lambda x: lax.pcast(x, "worker", to="varying"), params)
        (value, _), grads = jax.value_and_grad(loss, has_aux=True)(varying, rows, None)
        value, grads = jax.tree.map(lambda x: lax.psum(x, "worker") / devices, (value, grads))
        updates, memory = RULE.update(grads, memory, params)
        return (optax.apply_updates(params, updates), memory), value

    def alone(state: Any, rows: Any) -> tuple[Any, jax.Array]:
        params, memory = state
        (value, _), grads = jax.value_and_grad(loss, has_aux=True)(params, rows, None)
        updates, memory = RULE.update(grads, memory, params)
        return (optax.apply_updates(params, updates), memory), value

    def jitted(function: Any, spec: PartitionSpec) -> Any:
        if devices > 1:
            specs = PartitionSpec(), spec
            function = jax.shard_map(
                function, mesh=mesh, in_specs=specs, out_specs=(PartitionSpec(), PartitionSpec())
            )
        return jax.jit(function, donate_argnums=0)

    taken = alone if devices == 1 else step
    scan = jitted(lambda state, rows: lax.scan(taken, state, rows), PartitionSpec(None, "worker"))
    call = jitted(taken, PartitionSpec("worker"))
    split = NamedSharding(mesh, PartitionSpec(None, "worker"))
    rows = jax.device_put(examples(batch), split)
    single = [jax.tree.map(lambda x, i=i: x[i], rows) for i in range(STEPS)]
    # Where the steps leave it; from elsewhere the second call would compile again.
    whole = NamedSharding(mesh, PartitionSpec())
    start = jax.device_put((parameters(), RULE.init(parameters())), whole)
    return turns(scan, call, start, rows, single)


def by_jaxdist(batch: int, mesh: jax.sharding.Mesh) -> tuple[Turn, Turn]:
    """`trainer.steps` of all steps, and `trainer.step` for each of them: two workers, half a batch each."""
    trainer = jd.execute(jd.all_reduce(RULE), loss, workers=WORKERS, mesh=mesh)
    of_workers = [x.reshape(STEPS, WORKERS, -1, *x.shape[2:]) for x in examples(batch)]
    rows = trainer.put_batch(tuple(of_workers), leading=1)
    single = [trainer.put_batch(tuple(x[i] for x in of_workers)) for i in range(STEPS)]
    return turns(trainer.steps, trainer.step, trainer.init(parameters()), rows, single)


def turns(scan: Any, call: Any, start: Any, rows: Any, single: list[Any]) -> tuple[Turn, Turn]:
    """What is timed: all steps once, by a scan and by calls; each continues from a state of its own."""
    states = {"scan": start, "call": jax.tree.map(jnp.copy, start)}

    def scanned() -> Any:
        states["scan"], reported = scan(states["scan"], rows)
        return jax.block_until_ready(reported)

    def called() -> Any:
        reported = None
        for batch in single:
            states["call"], reported = call(states["call"], batch)
        return jax.block_until_ready(reported)

    return scanned, called


# The hand-written steps are timed twice; the ratio of the two timings shows the noise.
PROGRAMS = {"hand": by_hand, "again": by_hand, "ours": by_jaxdist}


def row(batch: int, devices: int, rounds: int) -> tuple[str, list[float]]:
    """A row of the table, and the speeds of the second copies.

    Of two equal programs in a process, the one that was compiled first can be several percent faster. So all
    are compiled three times, and another one begins each time.
    """
    mesh = default_mesh(WORKERS, jax.devices()[:devices])
    kinds: list[dict[str, list[np.ndarray]]] = [{name: [] for name in PROGRAMS} for _ in range(2)]
    names = [*PROGRAMS]
    for first in range(len(names)):
        jax.clear_caches()
        made = {name: PROGRAMS[name](batch, mesh) for name in names[first:] + names[:first]}
        for which, measured in enumerate(kinds):
            programs = {name: both[which] for name, both in made.items()}
            for name, seconds in time_in_turns(programs, rounds).items():
                measured[name].append(seconds)
    cells, copies = [], []
    for measured in kinds:
        hand, again, ours = (np.concatenate(measured[name]) for name in PROGRAMS)
        speed = STEPS / float(np.median(hand))
        cells += [alternating.figure(speed), alternating.scaled(speed, hand / ours)]
        copies.append(float(np.median(hand / again)))
    return f"| {devices} | {batch} | {' | '.join(cells)} |", copies


def measure(
    *,
    batches: tuple[int, ...] = (32, 512, 4096),
    devices: tuple[int, ...] = (1, 2),
    rounds: int = 10,
) -> str:
    """Steps per second of jaxdist and of hand-written JAX.

    Args:
      batches: examples per step, of both workers together
      devices: simulated devices, 1 or 2
      rounds: how often each program is timed after each of three compilations
    """
    jax.config.update("jax_num_cpu_devices", max(devices))
    return table(batches, devices, rounds)


def table(batches: tuple[int, ...], devices: tuple[int, ...], rounds: int) -> str:
    """The table with what it shows, for any kind of device."""
    head = "| devices | batch | scan: hand-written | scan: jaxdist | "
    head += "one call per step: hand-written | one call per step: jaxdist |"
    lines, copies = zip(
        *(row(batch, count, rounds) for count in devices for batch in batches), strict=True
    )
    again = [speed for of_row in copies for speed in of_row]
    rows = "\n".join([head, "|---" * 6 + "|", *lines])
    return f"Steps per second of the MLP:\n\n{rows}\n\n{alternating.noise(again)}"
