"""The share of a step's bytes that travel while no matrix product runs; compiled for GPUs, and not run.

    python -m benchmarks overlap        # needs pip install '.[aot]'

The model is a Llama in bfloat16 with activation checkpointing, and each chip takes 8 rows of 1,024 tokens.
A collective counts as overlapped if XLA schedules a matrix product between its start and its end. Whether
that product lasts as long as the transfer shows only on a chip.
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import dataclasses
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
import optax
import tyro
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import jaxdist as jd
from benchmarks.accelerators.compiled import only_products
from jaxdist.audit import hlo, traffic
from jaxdist.execution import compiler_options, program
from jaxdist.execution.sharding.state_sharding import default_mesh
from jaxdist.execution.trainer import Trainer

Case = Literal["fsdp", "delayed_exchange", "all_reduce", "spread_examples", "plain_jit"]
CASES: tuple[Case, ...] = get_args(Case)
OPTIMIZER = optax.adamw(1e-3)
ROWS_PER_CHIP = 8


class Size(NamedTuple):
    """The size of the model; the default has 0.87 billion parameters."""

    layers: int = 16
    width: int = 2048
    vocabulary: int = 32000
    context: int = 1024

    def make_model(self) -> jd.models.Llama:
        """The Llama of this size."""
        return jd.models.Llama(
            **self._asdict(),
            heads=16,
            kv_heads=8,
            hidden=3 * self.width,
            dtype=jnp.bfloat16,
            remat=True,
            attention="xla",
        )


DEFAULT_SIZE = Size()


class Overlap(NamedTuple):
    """What one chip sends and holds. If a step has variants, the bytes are those of all together.

    Attributes:
      sent_bytes: the bytes of all collectives.
      exposed_bytes: those of them that travel while no matrix product runs.
      peak_bytes: the peak memory.
    """

    sent_bytes: int
    exposed_bytes: int
    peak_bytes: int

    @property
    def exposed_share(self) -> float:
        """The share of the bytes that is not overlapped, between 0 and 1."""
        return self.exposed_bytes / max(self.sent_bytes, 1)


def read_overlap(compiled: Any) -> Overlap:
    """Reads the schedule and the memory of a compiled program."""
    transfers = traffic.transfers(only_products(hlo.parse(compiled.as_text())))
    return Overlap(
        sent_bytes=sum(x.sent * x.times for x in transfers),
        exposed_bytes=sum(x.sent * x.times for x in transfers if not x.hidden_operations),
        peak_bytes=compiled.memory_analysis().peak_memory_in_bytes,
    )


def lower_case(
    case: Case, *, target: str = "h100:8", size: Size = DEFAULT_SIZE, tuned: bool = True
) -> Any:
    """Lowers one training step for chips that need not be present.

    Args:
      case: how the chips share the work.
      target: the chips, as for `jaxdist inspect --target`.
      size: of the model.
      tuned: False leaves out jaxdist's compiler options, its all-reduce by layer, and `overlap=True`. With
        True, plain `jit` gets the same compiler options as jaxdist.
    """
    devices = jd.targets.devices(target)
    model = size.make_model()
    params = jax.eval_shape(model.init, jax.random.key(0), jnp.zeros((1, 8), jnp.int32))["params"]
    rows = ROWS_PER_CHIP * len(devices)

    def loss_fn(params: Any, tokens: jax.Array, key: Any) -> tuple[jax.Array, dict[str, Any]]:
        features: Any = model.apply({"params": params}, tokens[:, :-1], method="features")
        return jd.models.tiled_cross_entropy(*features, tokens[:, 1:]).mean(), {}

    if case == "plain_jit":
        tokens = jax.ShapeDtypeStruct((rows, size.context + 1), jnp.int32)
        return _lower_plain_jit(loss_fn, params, tokens, devices, tuned=tuned)

    trainer = _make_trainer(case, loss_fn, devices, overlap=tuned)
    programs = program.build(trainer.spec, trainer.mesh, tuned=tuned)
    trainer = dataclasses.replace(trainer, programs=programs)
    shape = (trainer.workers, rows // trainer.workers, size.context + 1)
    return trainer.lower(params, jax.ShapeDtypeStruct(shape, jnp.int32))


def _make_trainer(case: Case, loss_fn: Any, devices: Sequence[Any], *, overlap: bool) -> Trainer:
    """A trainer that reports what a run reports."""
    algorithm = jd.all_reduce(OPTIMIZER)
    workers = 1 if case in ("fsdp", "spread_examples") else len(devices)
    options: dict[str, Any] = {"metrics": "workers", "finite": True, "gradient_norm": True}
    model_axes = ()
    if case == "fsdp":
        model_axes = (("fsdp", len(devices)),)
        options["sharding"] = jd.models.gpt_sharding(fsdp=len(devices))
    if case == "delayed_exchange":
        algorithm = _make_delayed_exchange()
        options["overlap"] = overlap

    mesh = default_mesh(workers, devices, model_axes=model_axes, spread_examples=True)
    return jd.execute(algorithm, loss_fn, workers=workers, mesh=mesh, **options)


def _make_delayed_exchange() -> jd.Algorithm:
    """The exchange of streaming DiLoCo in configs/language_model.py, with four bits every 30 steps."""
    return jd.streaming_diloco(
        OPTIMIZER,
        optax.sgd(0.9, momentum=0.6, nesterov=True),
        period=30,
        fragments=jd.layers("blocks", 2, spread=True),
        delay=5,
        merge="progress",
        compressor=jd.compress.int4(),
    )


def _lower_plain_jit(
    loss_fn: Any, params: Any, tokens: Any, devices: Sequence[Any], *, tuned: bool
) -> Any:
    """Data parallelism in plain JAX: the rows are split, and XLA places the all-reduces."""
    # `choose_options` would take an axis of another name for one that splits the parameters.
    mesh = Mesh(devices, (jd.worker.AXIS,))
    replicated = NamedSharding(mesh, PartitionSpec())

    def step(params: Any, state: Any, tokens: jax.Array) -> Any:
        (loss, _), grads = jax.value_and_grad(loss_fn, has_aux=True)(params, tokens, None)
        updates, state = OPTIMIZER.update(grads, state, params)
        return optax.apply_updates(params, updates), state, loss

    jitted = jax.jit(
        step,
        in_shardings=(replicated, replicated, NamedSharding(mesh, PartitionSpec(jd.worker.AXIS))),
        out_shardings=replicated,
        donate_argnums=(0, 1),
        compiler_options=compiler_options.choose_options(jd.Execution(), mesh) if tuned else None,
    )
    return jitted.lower(params, jax.eval_shape(OPTIMIZER.init, params), tokens)


def main(
    cases: tuple[Case, ...] = CASES,
    target: str = "h100:8",
    layers: int = DEFAULT_SIZE.layers,
    width: int = DEFAULT_SIZE.width,
) -> None:
    """Compiles each step without and with jaxdist's tuning, and prints a table.

    Args:
      cases: how the chips share the work.
      target: the chips, as for `jaxdist inspect --target`.
      layers: of the model.
      width: of the model.
    """
    size = Size(layers, width)
    print("| step | sent | not overlapped, untuned | tuned | peak memory, untuned | tuned |")
    print("|---|--:|--:|--:|--:|--:|")
    for case in cases:
        untuned = read_overlap(lower_case(case, target=target, size=size, tuned=False).compile())
        tuned = read_overlap(lower_case(case, target=target, size=size).compile())
        cells = [
            case,
            f"{tuned.sent_bytes / 1e9:.2f} GB",
            *(f"{100 * x.exposed_share:.1f} %" for x in (untuned, tuned)),
            *(f"{x.peak_bytes / 1e9:.2f} GB" for x in (untuned, tuned)),
        ]
        print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    tyro.cli(main)
