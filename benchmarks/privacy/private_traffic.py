"""The bytes that a device sends in a step of LoRA under FSDP for Llama 3 8B, with and without DP-SGD.

    python -m benchmarks private_traffic    # needs the extras `aot` and `privacy`

The steps are compiled from shapes, and never run.
"""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro

import jaxdist as jd
from benchmarks.memory_use.sharded_memory import MODELS
from jaxdist.plan import targets
from jaxdist.run.experiment import model_shapes, trainer_of
from jaxdist.run.privacy.step_costs import inspect_private_step
from jaxdist.tasks.language_modeling import language_models

RECORDS = 10_000


def compare_traffic(model: jd.models.Llama, devices: Any, accumulate: int) -> tuple[int, int, int]:
    """The bytes of a plain step, of a private one with as many microbatches, and of the mean private step."""
    adapter = language_models.Lora(8, model.dtype)
    network = language_models.of_decoder(model, None, context=model.context, adapter=adapter)

    def loss_fn(params: Any, tokens: jax.Array, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        return network.losses(params, tokens[:, :-1], None, key, tokens[:, 1:]).mean(), {}

    rows = np.zeros((RECORDS, model.context + 1), np.int32)
    stream = jd.data.Stream(
        rows, [np.arange(RECORDS)], batch_size=accumulate * len(devices), seed=0
    )
    plain = jd.Experiment(
        algorithm=jd.all_reduce(optax.adamw(1e-3)),
        task=jd.tasks.Task(network.init, loss_fn, stream, frozen="base"),
        steps=1,
        workers=1,
        execution=jd.Execution(
            accumulate=accumulate,
            model_axes=(("fsdp", len(devices)),),
            sharding=jd.models.gpt_sharding(fsdp=len(devices)),
        ),
    )
    private = dataclasses.replace(
        plain, privacy=jd.DPSGD(epsilon=3, delta=1e-5, clip_norm=1, ledger="none")
    )
    mesh = jd.make_mesh((1, len(devices)), ("worker", "fsdp"), devices=devices)
    shapes = model_shapes(plain)
    baseline = jd.audit.inspect(trainer_of(plain, mesh=mesh).lower(shapes, stream.batch(0)))
    typical, mean = inspect_private_step(private, trainer_of(private, mesh=mesh), shapes)
    return baseline.sent(), typical.sent(), mean.sent_bytes


def measure(*, target: str = "h100:8", accumulate: tuple[int, ...] = (1, 4)) -> str:
    """Measures the table.

    Args:
      target: the devices of the worker, each of which has one row of 2,048 tokens in a microbatch
      accumulate: the numbers of microbatches in the expected batch
    """
    jax.config.update("jax_platforms", "cpu")
    devices = targets.devices(target)
    model = jd.models.Llama(
        **MODELS["8B"],
        kv_heads=8,
        vocabulary=128256,
        tied=False,
        context=2048,
        dtype=jnp.bfloat16,
        remat=True,
    )
    lines = [
        "| batch | plain step (GB) | private step of that size (GB) | mean private step (GB) |",
        "|---|--:|--:|--:|",
    ]
    for count in accumulate:
        cells = " | ".join(f"{x / 1e9:.1f}" for x in compare_traffic(model, devices, count))
        lines.append(f"| {count * len(devices)} | {cells} |")
    return "\n".join(lines)


if __name__ == "__main__":
    print(tyro.cli(measure))
