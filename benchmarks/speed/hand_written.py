"""Data parallelism compared with the same steps under plain `jax.jit`, for an MLP and a transformer.

Both programs use Adam, and run under `jax.set_mesh` on batches that are sharded already. The transformer has
many tiny arrays, so that its step takes little more than the time of the host.
"""

import itertools
import os
from collections.abc import Callable
from typing import Any, NamedTuple

os.environ.setdefault("JAX_PLATFORMS", "cpu")
# Simulated devices wait for each other on XLA's pool of threads, which NPROC sizes.
os.environ.setdefault("NPROC", "16")

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import jaxdist as jd
from benchmarks.harness import alternating
from jaxdist.utils.timing import time_in_turns

WIDTHS = 784, 64, 10
STEPS = 50
LAYERS = 12
WIDTH = 8  # of the transformer, and also its vocabulary and its context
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


def make_transformer() -> Any:
    """The parameters of a transformer with a single head."""
    draw = np.random.default_rng(0).normal
    names = "query", "key", "value", "out", "up", "down"

    def make_matrix() -> jax.Array:
        return jnp.float32(draw(0, 0.1, (WIDTH, WIDTH)))

    layers = [{name: make_matrix() for name in names} for _ in range(LAYERS)]
    return {"embedding": make_matrix(), "layers": layers}


def transformer_loss(params: Any, batch: Any, key: Any) -> tuple[jax.Array, dict[str, Any]]:
    """The cross entropy of the next tokens."""
    tokens, labels = batch
    x = params["embedding"][tokens]
    for layer in params["layers"]:
        heads = [(x @ layer[name])[:, :, None] for name in ("query", "key", "value")]
        x += jax.nn.dot_product_attention(*heads, is_causal=True)[:, :, 0] @ layer["out"]
        x += jax.nn.gelu(x @ layer["up"]) @ layer["down"]
    logits = x @ params["embedding"].T
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean(), {}


def draw_tokens(batch: int) -> tuple[np.ndarray, np.ndarray]:
    """Tokens and their successors for some steps, `[steps, batch, context]`."""
    tokens = np.random.default_rng(1).integers(0, WIDTH, (STEPS, batch, WIDTH + 1), np.int32)
    return tokens[..., :-1], tokens[..., 1:]


class Model(NamedTuple):
    """The functions that make the parameters, the loss and the batches of a model."""

    make_params: Callable[[], Any]
    loss: Callable[..., Any]
    draw_batches: Callable[[int], tuple[np.ndarray, np.ndarray]]


MODELS = {
    "MLP": Model(parameters, loss, examples),
    "transformer": Model(make_transformer, transformer_loss, draw_tokens),
}


def place_examples(model: Model, batch: int, mesh: Mesh) -> tuple[Any, list[Any]]:
    """The batches of all steps on the devices, stacked and one by one."""
    stacked = model.draw_batches(batch)
    single = [*zip(*stacked, strict=True)]
    return (
        jax.device_put(stacked, NamedSharding(mesh, PartitionSpec(None, "data"))),
        jax.device_put(single, NamedSharding(mesh, PartitionSpec("data"))),
    )


def by_hand(model: Model, batch: int, mesh: Mesh) -> tuple[Turn, Turn]:
    """A scan over all steps, and a call for each of them."""

    def step(state: Any, rows: Any) -> tuple[Any, jax.Array]:
        params, memory = state
        (value, _), grads = jax.value_and_grad(model.loss, has_aux=True)(params, rows, None)
        updates, memory = RULE.update(grads, memory, params)
        return (optax.apply_updates(params, updates), memory), value

    scan = jax.jit(lambda state, rows: lax.scan(step, state, rows), donate_argnums=0)
    call = jax.jit(step, donate_argnums=0)
    # Where the steps leave it; from elsewhere the second call would compile again.
    whole = NamedSharding(mesh, PartitionSpec())
    params = model.make_params()
    start = jax.device_put((params, RULE.init(params)), whole)
    return turns(scan, call, start, *place_examples(model, batch, mesh))


def by_jaxdist(model: Model, batch: int, mesh: Mesh) -> tuple[Turn, Turn]:
    """`trainer.steps` of all steps, and `trainer.step` for each of them."""
    trainer = jd.execute(jd.all_reduce(RULE), model.loss)
    start = trainer.init(model.make_params())
    return turns(trainer.steps, trainer.step, start, *place_examples(model, batch, mesh))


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


def row(model: str, batch: int, devices: int, rounds: int) -> tuple[str, list[float]]:
    """A row of the table, and the speeds of the second copies.

    Of two equal programs in a process, the one that was compiled first can be several percent faster. So all
    are compiled three times, and another one begins each time.
    """
    mesh = jd.make_mesh((devices,), ("data",))
    kinds: list[dict[str, list[np.ndarray]]] = [{name: [] for name in PROGRAMS} for _ in range(2)]
    names = [*PROGRAMS]
    for first in range(len(names)):
        jax.clear_caches()
        with jax.set_mesh(mesh):
            made = {
                name: PROGRAMS[name](MODELS[model], batch, mesh)
                for name in names[first:] + names[:first]
            }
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
    return f"| {model} | {devices} | {batch} | {' | '.join(cells)} |", copies


def measure(
    *,
    batches: tuple[int, ...] = (32, 512),
    devices: tuple[int, ...] = (1, 8),
    rounds: int = 10,
) -> str:
    """Steps per second of jaxdist and of hand-written JAX.

    Args:
      batches: examples of the MLP per step, of all devices together
      devices: simulated devices
      rounds: how often each program is timed after each of three compilations
    """
    jax.config.update("jax_num_cpu_devices", max(devices))
    return table(batches, devices, rounds, with_transformer=True)


def table(
    batches: tuple[int, ...],
    devices: tuple[int, ...],
    rounds: int,
    *,
    with_transformer: bool = False,
) -> str:
    """The table with what it shows, for any kind of device."""
    head = "| model | devices | batch | scan: hand-written | scan: jaxdist | "
    head += "one call per step: hand-written | one call per step: jaxdist |"
    cases = [("MLP", batch, count) for count in devices for batch in batches]
    if with_transformer:
        cases += [("transformer", max(devices), count) for count in devices]
    lines, copies = zip(*(row(*case, rounds) for case in cases), strict=True)
    again = [speed for of_row in copies for speed in of_row]
    rows = "\n".join([head, "|---" * 7 + "|", *lines])
    return f"Steps per second:\n\n{rows}\n\n{alternating.noise(again)}"
