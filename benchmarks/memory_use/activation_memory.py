"""The temporary memory of a language model's step, with and without the recomputation of cheap operations.

These steps have 4 rows of 512 tokens, and were only compiled: in float32 for the CPU, and in bfloat16 without
cuDNN's attention for the H100.
"""

import os
from typing import Any
from unittest import mock

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import jax
import jax.numpy as jnp
import optax
from flax import linen as nn
from jax.sharding import Mesh

import jaxdist as jd
from benchmarks.language_models.language_model import make_loss, trace_parameters

MODELS = {"SmolLM2-135M": jd.models.Llama(), "GPT-2": jd.models.GPT()}
TOKENS = jax.ShapeDtypeStruct((1, 4, 512), jnp.int32)


def measure(*, targets: tuple[str, ...] = ("cpu:1", "h100:8")) -> str:
    """Compiles a step of SGD for one device, in float32 on a CPU and in bfloat16 elsewhere.

    Args:
      targets: chips, as for `jaxdist inspect --target`
    """
    lines = [
        "| temporaries (GB) | device | a plain scan | default | ratio |",
        "|---|---|--:|--:|--:|",
    ]
    for target in targets:
        device = jd.targets.devices(target)[0]
        dtype = jnp.float32 if device.platform == "cpu" else jnp.bfloat16
        for name, model in MODELS.items():
            default = count_gigabytes(model.clone(dtype=dtype), device)
            with mock.patch.object(nn, "remat", lambda block, **_: block):
                plain = count_gigabytes(model.clone(dtype=dtype), device)
            chip = target.partition(":")[0]
            lines.append(
                f"| {name} | {chip} | {plain:.2f} | {default:.2f} | {default / plain:.2f} |"
            )
    return "\n".join(lines)


def count_gigabytes(model: Any, device: Any) -> float:
    """The temporaries of a step, which include the gradient."""
    mesh = Mesh([device], ("worker",))
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), make_loss(model), workers=1, mesh=mesh)
    compiled = trainer.lower(trace_parameters(model), TOKENS).compile()
    return compiled.memory_analysis().temp_size_in_bytes / 1e9
