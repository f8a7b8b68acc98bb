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

from benchmarks.speed import hand_written
from jaxdist.errors import Refused
from jaxdist.execution.sharding.state_sharding import default_mesh
from jaxdist.jaxprs import jaxpr_flops
from jaxdist.models import GPT
from jaxdist.plan.chips import peak_of
from jaxdist.testing.speed import workloads
from jaxdist.testing.speed.baselines import BASELINES, PERIOD
from jaxdist.testing.speed.comparison import Training

WORKERS = 2


def matmul_flops(model: GPT, params: Any, tokens: np.ndarray) -> int:
    """The FLOPs of the matrix products in a gradient, without those of rematerialization.

    >>> model = GPT(vocabulary=32, context=8, layers=3, heads=2, width=16)
    >>> params = jax.eval_shape(model.init, jax.random.key(0), np.zeros((1, 8), int))["params"]
    >>> weights, attention = 32 * 16 + 3 * 12 * 16**2, 2 * 3 * 8 * 16
    >>> matmul_flops(model, params, np.zeros((5, 9), int)) == 6 * (weights + attention) * 5 * 8
    True
    """
    plain = partial(workloads.next_token_loss, model.clone(attention="xla"))
    return jaxpr_flops.flops(jax.make_jaxpr(jax.grad(plain))(params, tokens))


def row(name: str, model: GPT, workload: workloads.Workload, *, rounds: int) -> str:
    """A row of the table: an algorithm of jaxdist, and its hand-written baseline, timed twice."""
    device = jax.devices()[0]
    training = Training(workload, name, WORKERS, default_mesh(WORKERS, [device]))
    programs = {
        "the baseline": training.compile_baseline(),
        "its copy": training.compile_baseline(),
        "jaxdist": training.compile_with_jaxdist(),
    }
    baseline, again, ours = map(np.median, training.measure_rates(programs, rounds).values())

    flops = matmul_flops(model, workload.params, workload.make_examples((1,))) / model.context
    peak = peak_of(device.device_kind)
    cells = [f"{rate:,.0f}" for rate in (baseline, ours)]
    cells += [f"{flops * rate / peak:.1%}" if peak else "unknown" for rate in (baseline, ours)]
    return f"| `{name}` | {' | '.join(cells)} | {again:,.0f} |"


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
    methods: tuple[str, ...] = (*BASELINES,),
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
    if unknown := sorted({*methods} - {*BASELINES}):
        raise Refused(f"methods has {', '.join(unknown)}: expected some of {', '.join(BASELINES)}")
    check_platform(platform)
    parts = []
    if mlp_batches:
        parts.append(hand_written.table(mlp_batches, (1,), rounds))
    if methods:
        model = GPT(vocabulary, context, layers, heads, width, dtype=jnp.bfloat16)
        workload = workloads.make_transformer(model, batch_size=batch)
        head = "| algorithm | tokens/s: hand-written | jaxdist | MFU: hand-written | jaxdist | "
        lines = [f"{head}tokens/s: hand-written, timed again |", "|---" * 6 + "|"]
        for name in methods:
            lines.append(row(name, model, workload, rounds=rounds))
            print(lines[-1], file=sys.stderr, flush=True)  # in case the next row does not end
        size = sum(x.size for x in jax.tree.leaves(workload.params))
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
