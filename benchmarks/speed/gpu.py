"""jaxdist on one GPU, compared with hand-written JAX: a small MLP, and GPT-2 in tokens per second."""

import os
import sys
from functools import partial
from typing import Any, Literal

# Empty: JAX takes the GPU if there is one. `hand_written` would choose the CPU.
os.environ.setdefault("JAX_PLATFORMS", "")

import jax
import jax.numpy as jnp
import numpy as np

import jaxdist as jd
from benchmarks.harness import alternating
from benchmarks.language_models import gpt_steps
from benchmarks.language_models.gpt_steps import METHODS, PERIOD, WORKERS
from benchmarks.speed import hand_written
from jaxdist.audit import jaxpr_flops
from jaxdist.errors import Refused
from jaxdist.execution.sharding.state_sharding import default_mesh
from jaxdist.models import GPT
from jaxdist.plan.chips import peak_of

# The losses of the two programs after the first steps: bfloat16 rounds them differently.
ROUNDING = 0.02


def matmul_flops(model: GPT, params: Any, tokens: np.ndarray) -> int:
    """The FLOPs of the matrix products in a gradient, without those of rematerialization.

    >>> model = GPT(vocabulary=32, context=8, layers=3, heads=2, width=16)
    >>> params = jax.eval_shape(model.init, jax.random.key(0), np.zeros((1, 8), int))["params"]
    >>> weights, attention = 32 * 16 + 3 * 12 * 16**2, 2 * 3 * 8 * 16
    >>> matmul_flops(model, params, np.zeros((5, 9), int)) == 6 * (weights + attention) * 5 * 8
    True
    """
    plain = partial(gpt_steps.loss, model.clone(attention="xla"))
    return jaxpr_flops.flops(jax.make_jaxpr(jax.grad(plain))(params, tokens))


def turn(step: Any, state: Any, batches: list[Any], value: Any, losses: list[float]) -> Any:
    """What is timed: one step for each batch. The last loss of each turn is appended to `losses`."""
    states = [state]

    def run() -> None:
        for batch in batches:
            states[0], reported = step(states[0], batch)
        losses.append(float(value(reported)))  # waits for the devices

    return run


def row(name: str, model: GPT, params: Any, *, batch: int, rounds: int) -> str:
    """A row of the table: an algorithm of jaxdist, and its hand-written baseline, timed twice."""
    pair = METHODS[name](partial(gpt_steps.loss, model))
    device = jax.devices()[0]
    trainer = jd.execute(
        pair.algorithm,
        lambda params, tokens, key: (gpt_steps.loss(model, params, tokens), {}),
        workers=WORKERS,
        mesh=default_mesh(WORKERS, [device]),
    )
    shape = (PERIOD, WORKERS, batch, model.context + 1)
    tokens = np.random.default_rng(0).integers(0, model.vocabulary, shape).astype(np.int32)
    by_hand = jax.jit(pair.step, donate_argnums=0)
    losses: dict[str, list[float]] = {"hand": [], "again": [], "ours": []}

    def hand(name: str) -> Any:
        state = jax.tree.map(jnp.copy, pair.init(params))  # donated
        return turn(by_hand, state, [*jax.device_put(tokens)], lambda loss: loss, losses[name])

    placed = [trainer.put_batch(part) for part in tokens]
    ours = turn(trainer.step, trainer.init(params), placed, lambda m: m["loss"], losses["ours"])
    measured = alternating.seconds(
        {"hand": hand("hand"), "again": hand("again"), "ours": ours}, rounds
    )
    first = [losses[name][0] for name in ("hand", "ours")]
    if not np.isclose(*first, rtol=ROUNDING):
        raise AssertionError(f"{name}: the losses of the two programs are {first}")
    seconds = {name: float(np.median(measured[name])) for name in ("hand", "ours")}
    flops = PERIOD * WORKERS * matmul_flops(model, params, tokens[0, 0])
    peak = peak_of(device.device_kind)
    cells = [f"{tokens[..., 1:].size / of:,.0f}" for of in seconds.values()]
    cells += [f"{flops / of / peak:.1%}" if peak else "unknown" for of in seconds.values()]
    cells += [f"{tokens[..., 1:].size / np.median(measured['again']):,.0f}"]
    return f"| `{name}` | {' | '.join(cells)} |"


def check_platform(platform: str) -> None:
    """Refuses a machine without the device that is to be measured."""
    if platform == "cpu":
        jax.config.update("jax_platforms", "cpu")
    if (present := jax.devices()[0].platform) != platform:
        raise Refused(
            f"this section measures a GPU, and JAX has only {present} devices: write pip install "
            "'jaxdist[cuda]', or try a small model on the CPU: --platform cpu --layers 1 --width 96 --batch 1"
        )


def measure(
    *,
    methods: tuple[str, ...] = (*METHODS,),
    layers: int = 12,
    heads: int = 12,
    width: int = 768,
    context: int = 1024,
    vocabulary: int = 50304,
    batch: int = 8,
    mlp_batches: tuple[int, ...] = (32, 512, 4096),
    rounds: int = 9,
    platform: Literal["gpu", "cpu"] = "gpu",
) -> str:
    """Tokens per second and MFU of a language model on one device, and steps per second of an MLP.

    Args:
      methods: some of all_reduce, gossip and diloco
      layers: of the language model
      heads: of its attention
      width: of its residual stream
      context: tokens per sequence
      vocabulary: the number of different tokens
      batch: sequences per step of each of the two workers
      mlp_batches: examples per step of the MLP; none: no MLP
      rounds: how often each program is timed
      platform: the device that must be there
    """
    if unknown := sorted({*methods} - {*METHODS}):
        raise Refused(f"methods has {', '.join(unknown)}: expected some of {', '.join(METHODS)}")
    check_platform(platform)
    parts = []
    if mlp_batches:
        parts.append(hand_written.table(mlp_batches, (1,), rounds))
    if methods:
        model = GPT(vocabulary, context, layers, heads, width, dtype=jnp.bfloat16)
        params = jax.jit(model.init)(jax.random.key(0), np.zeros((1, context), np.int32))["params"]
        head = "| algorithm | tokens/s: hand-written | jaxdist | MFU: hand-written | jaxdist | "
        lines = [f"{head}tokens/s: hand-written, timed again |", "|---" * 6 + "|"]
        for name in methods:
            lines.append(row(name, model, params, batch=batch, rounds=rounds))
            print(lines[-1], file=sys.stderr, flush=True)  # in case the next row does not end
        size = sum(x.size for x in jax.tree.leaves(params))
        parts.append(
            about(model, size=size, batch=batch, rounds=rounds) + "\n\n" + "\n".join(lines)
        )
    return "\n\n".join(parts)


def about(model: GPT, *, size: int, batch: int, rounds: int) -> str:
    """What the table of the language model shows."""
    return f"""Two workers on one device train a GPT of {size:,} parameters ({model.layers} layers, width
{model.width}, vocabulary {model.vocabulary:,}) by AdamW, in bfloat16 over float32 parameters. Each takes
{batch} sequences of {model.context:,} tokens a step. DiLoCo has an outer step every {PERIOD} steps. The times
are medians of {rounds} rounds of {PERIOD} steps. MFU is the rate of the FLOPs in the matrix products of the
gradient, over the peak rate of the chip in bfloat16. Attention counts in full, without the causal half."""
