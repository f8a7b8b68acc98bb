"""What a chip sends, holds and computes in a step of Muon, for four ways to spread it; compiled, not run.

    python -m benchmarks sharded_muon        # needs pip install '.[aot]'

The model is the GPT of 1B parameters in bfloat16, with 4 texts of 1,024 tokens a chip, and the optimizer that
of configs/gpt_muloco.py. FLOPs are those of matrix products, on the chip that has the most.
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import runpy
from functools import partial
from pathlib import Path
from typing import Any

import jax
import optax
import tyro
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import jaxdist as jd
from jaxdist.communication.reduction.shards import choose_shard_axis
from jaxdist.execution.program import with_shardings
from jaxdist.execution.sharding import state_sharding
from jaxdist.plan import targets
from jaxdist.utils.text_tables import aligned

CONFIGS = Path(__file__).resolve().parents[2] / "configs"
TEXTS = 4


def by_jaxdist(method: Any, rule: Any, task: Any, devices: list[Any], *, fsdp: int = 1) -> Any:
    """The lowered step of an algorithm, for a given number of chips per worker."""
    workers, params = len(devices) // fsdp, jax.eval_shape(task.init, jax.random.key(0))
    mesh = state_sharding.default_mesh(workers, devices, model_axes=(("fsdp", fsdp),) * (fsdp > 1))
    sharding = jd.models.gpt_sharding(fsdp=fsdp, model=1) if fsdp > 1 else None
    trainer = jd.execute(method(rule), task.loss_fn, workers=workers, mesh=mesh, sharding=sharding)
    batch = jax.tree.map(lambda x: x.reshape(workers, -1, *x.shape[2:]), task.stream.batch(0))
    return trainer.lower(params, batch)


def by_xla(rule: Any, task: Any, devices: list[Any]) -> Any:
    """The lowered step of plain JAX: gradients and the optimizer's state are split, and XLA does the rest."""
    mesh = Mesh(devices, ("chips",))

    def along(axis: int | None) -> NamedSharding:
        return NamedSharding(
            mesh, PartitionSpec(*(() if axis is None else (*[None] * axis, "chips")))
        )

    split = partial(jax.tree.map, lambda x: along(choose_shard_axis(x.shape, len(devices))))
    params = jax.eval_shape(task.init, jax.random.key(0))
    batch = jax.tree.map(lambda x: x.reshape(-1, *x.shape[2:]), task.stream.batch(0))
    state = jax.eval_shape(rule.init, params)
    where = jax.tree.map(lambda _: along(None), params), split(state)

    def step(params: Any, state: Any, batch: Any) -> Any:
        grads = jax.grad(lambda x: task.loss_fn(x, batch, jax.random.key(0))[0])(params)
        updates, state = rule.update(
            jax.lax.with_sharding_constraint(grads, split(grads)), state, params
        )
        return optax.apply_updates(params, updates), state

    given = with_shardings(
        (params, state, batch), (*where, jax.tree.map(lambda _: along(0), batch))
    )
    return jax.jit(step, donate_argnums=(0, 1), out_shardings=where).lower(*given)


def main(chips: tuple[str, ...] = ("v5p:2x2x4", "h100:8"), size: str = "1B") -> None:
    """Compiles the steps, and prints a table.

    Args:
      chips: targets of `jaxdist inspect`.
      size: of configs/gpt_sharded.py.
    """
    numbers = runpy.run_path(str(CONFIGS / "gpt_muloco.py"))["dimension_numbers"]
    rule = optax.contrib.muon(0.01, muon_weight_dimension_numbers=numbers)
    config = runpy.run_path(str(CONFIGS / "gpt_sharded.py"))["experiment"]
    rows = [["chips", "step", "sent, GB", "peak, GB", "TFLOPs"]]
    for target in chips:
        devices = targets.devices(target)
        task = config(size=size, workers=len(devices), batch_size=TEXTS, bfloat16=True).task
        steps = {
            'unit="leaf"': partial(by_jaxdist, partial(jd.sharded_all_reduce, unit="leaf")),
            "all_reduce": partial(by_jaxdist, jd.all_reduce),
            "state split by XLA": by_xla,
            "all_reduce with fsdp": partial(by_jaxdist, jd.all_reduce, fsdp=len(devices)),
        }
        for name, lowered in steps.items():
            seen = jd.audit.inspect(lowered(rule, task, devices))
            figures = seen.sent() / 1e9, seen.peak_bytes / 1e9, seen.flops / 1e12
            rows.append([target, name, *(f"{x:.1f}" for x in figures)])
            print(*rows[-1], flush=True)
    print(aligned(rows, numbers=range(2, 5)))


if __name__ == "__main__":
    tyro.cli(main)
