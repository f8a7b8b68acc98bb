"""What GPTs of seven billion parameters and a DLRM of 105 GB need on TPU slices, from compiled programs.

Nothing is run: XLA compiles a step for chips that are not here (`pip install '.[aot]'`). Bytes are those that
a chip sends in one step. DiLoCo synchronises its workers once in 20 steps, and the other methods in each.
*Overlapped* is the share of the bytes of a step that synchronises whose transfers XLA schedules beside
computations. The peak and the FLOPs (of matrix products) are those of a chip.

Tokens a second are those that `jaxdist plan` predicts, averaged over steps. It assumes that gradients reach
40 % of the chip's peak rate, and leaves out what the chips of one worker send to each other. MFU follows from
them: the FLOPs of the model, without those that rematerialization repeats, over the peak rate.

It prints two tables, for GPTs and for a DLRM, which are in docs/studies.md:

    python benchmarks/large_models.py
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import jax

import jaxdist as jd
from jaxdist.audit import Inspection, jaxpr_flops
from jaxdist.audit.traffic import Transfer
from jaxdist.execution.sharding import state_sharding
from jaxdist.plan import targets
from jaxdist.plan.costs import lay_out
from jaxdist.plan.predict import predict
from jaxdist.run import experiment
from jaxdist.run.config import config_file
from jaxdist.run.metrics.throughput import traced_gradient

CONFIGS = Path(__file__).resolve().parents[1] / "configs"


class Setup(NamedTuple):
    """A model on a slice; the devices of a worker are `fsdp * model`."""

    target: str
    method: str
    size: str
    workers: int
    fsdp: int
    model: int
    batch_size: int


GPTS = (
    Setup("v5p:4x4x4", "diloco", "1B", 8, 8, 1, 64),
    Setup("v5e:16x16", "gossip", "1B", 16, 16, 1, 64),
    Setup("v5e:16x16", "all_reduce", "1B", 16, 8, 2, 32),
    Setup("v5p:4x4x4*2", "diloco", "7B", 2, 16, 4, 64),
)
DLRMS = (
    Setup("v5p:4x4x4", "all_reduce", "105GB", 1, 16, 4, 65_536),
    Setup("v5p:4x4x4", "all_reduce", "105GB", 2, 32, 1, 32_768),
    Setup("v5p:4x4x4", "diloco", "105GB", 2, 32, 1, 32_768),
)
HEAD = (
    "model",
    "method",
    "chips",
    "workers x fsdp x model",
    "{} a step",
    "sent",
    "sent if workers synchronise",
    "between slices",
    "overlapped",
    "peak",
    "FLOPs",
)
SPEED = ("tokens/s, predicted", "MFU, predicted")


class Compiled(NamedTuple):
    """A compiled step.

    Attributes:
      inspection: what it sends and computes.
      step_seconds: its predicted time.
      utilisation: the predicted MFU.
    """

    inspection: Inspection
    step_seconds: float
    utilisation: float


def compiled(config: str, setup: Setup) -> Compiled:
    """Compiles a step of a config with this setup."""
    words = ["--bfloat16"]
    for name in ("method", "size", "workers", "fsdp", "model", "batch_size"):
        words += [f"--{name.replace('_', '-')}", str(getattr(setup, name))]
    made = config_file.read(str(CONFIGS / f"{config}.py"), words).experiment
    mesh = state_sharding.default_mesh(
        made.workers, targets.devices(setup.target), model_axes=made.execution.model_axes
    )
    trainer = experiment.trainer_of(made, mesh=mesh)
    params = jax.eval_shape(made.task.init, jax.random.key(0))
    batch = made.task.stream.batch(0)
    seen = jd.audit.inspect(trainer.lower(params, batch))

    chips = setup.fsdp * setup.model
    layout = lay_out(setup.target.partition("*")[0], setup.workers, chips=chips)
    seconds = predict(made.algorithm, params, layout, flops=seen.flops * chips).step_seconds
    of_model = jaxpr_flops.flops(traced_gradient(trainer, params, batch))
    return Compiled(seen, seconds, of_model / (chips * layout.chip.peak * seconds))


def row(config: str, setup: Setup, *, length: int | None) -> str:
    """A line of a table.

    Args:
      config: the name of the config.
      setup: its options.
      length: the number of tokens of an example. None: it has none, and no speed is predicted, because
        `jaxdist plan` does not know how long lookups in tables take.
    """
    step = compiled(config, setup)
    chips = setup.workers * setup.fsdp * setup.model
    examples = setup.workers * setup.batch_size * (length or 1)
    cells = [
        setup.size,
        setup.method,
        f"{chips} ({setup.target})",
        f"{setup.workers}x{setup.fsdp}x{setup.model}",
        f"{examples:,}",
        *traffic(step.inspection.transfers),
        _size(step.inspection.peak_bytes),
        _scaled(step.inspection.flops, 1e12, "T", "G"),
    ]
    if length:
        cells += [f"{examples / step.step_seconds:,.0f}", f"{step.utilisation:.0%}"]
    return f"| {' | '.join(cells)} |"


def traffic(transfers: Sequence[Transfer]) -> list[str]:
    """The cells of the columns from *sent* to *overlapped*."""

    def sent(branch: tuple[str, ...], chosen: Callable[[Transfer], bool] = lambda t: True) -> int:
        """Bytes of the chosen transfers in a step that takes this branch, and no other."""
        taken = [t for t in transfers if t.branch in ((), branch) and chosen(t)]
        return sum(transfer.sent * transfer.times for transfer in taken)

    synchronising = max([(), *(transfer.branch for transfer in transfers)], key=sent)
    overlapped = sent(synchronising, lambda t: t.hidden_operations > 0)
    return [
        _size(sent((), lambda t: not t.across)),
        _size(sent(synchronising, lambda t: not t.across)),
        _size(sent(synchronising, lambda t: t.across)),
        f"{overlapped / sent(synchronising):.0%}",
    ]


def _size(count: int) -> str:
    return _scaled(count, 1e9, "GB", "MB", digits=2) if count else "0"


def _scaled(count: int, large: float, unit: str, smaller: str, *, digits: int = 1) -> str:
    """A number in this unit, or in one that is a thousand times smaller if it has no tenth of the first.

    >>> _scaled(161_900_000_000_000, 1e12, "T", "G"), _scaled(39_000_000, 1e9, "GB", "MB")
    ('161.9 T', '39.0 MB')
    """
    if count < large / 10:
        return f"{1000 * count / large:.1f} {smaller}"
    return f"{count / large:.{digits}f} {unit}"


def main() -> None:
    """Prints the tables."""
    print_table("gpt_sharded", GPTS, counts="tokens", length=1024)
    print()
    print_table("recommend_dlrm", DLRMS, counts="examples")


def print_table(
    config: str, setups: Sequence[Setup], *, counts: str, length: int | None = None
) -> None:
    """Compiles all setups of a config, one after the other.

    Args:
      config: the name of the config.
      setups: its options.
      counts: what a step has, for the head of the table.
      length: see `row`.
    """
    head = [*HEAD, *(SPEED if length else ())]
    print(f"| {' | '.join(head).format(counts)} |\n{'|---' * len(head)}|", flush=True)
    for setup in setups:
        print(f"compiling {setup}", file=sys.stderr, flush=True)
        print(row(config, setup, length=length), flush=True)


if __name__ == "__main__":
    main()
