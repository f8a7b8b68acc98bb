"""A GPT in plain JAX, which only the engine can speed up, compared with the same model in PyTorch.

It has 4 layers of width 256, and two workers train it with Adam on 8 sequences of 128 tokens. All programs
are scripts. A ratio is the median of the rounds, with its quartiles.
"""

from benchmarks.harness import alternating, environments
from benchmarks.speed.frameworks import REFERENCE, Row, fairness, rate, timed

NAME = "gpt"
METHODS = "step", "steps"


def measure(*, processes: tuple[int, ...] = (1, 2), rounds: int = 15) -> str:
    """Steps per second of two workers, in scripts that use all cores.

    Args:
      processes: 1 for both workers in one process, or 2 for a process each and DDP
      rounds: how often each program is timed
    """
    lines = [
        "| processes | PyTorch, steps per second | `trainer.step`, relative | `trainer.steps`, relative |",
        "|--:|--:|---|---|",
    ]
    measured = {}
    for count in processes:
        layout = "" if count == 1 else " host ranks"
        variant = "alone" if count == 1 else "fused"
        rows = [Row(x, REFERENCE, "", "by_jaxdist", x + layout, (NAME,)) for x in METHODS]
        rows.append(Row("PyTorch", "torch", "torch", "by_ddp", variant, (NAME,)))
        measured[variant] = timed(NAME, rows, rounds)
        seconds = measured[variant].seconds
        cells = [str(count), alternating.figure(rate(NAME, seconds["PyTorch"]))]
        cells += [alternating.describe_ratios(seconds["PyTorch"] / seconds[x]) for x in METHODS]
        lines.append(f"| {' | '.join(cells)} |")
    versions = ", ".join(environments.PACKAGES["torch"])
    return "\n".join([*lines, "", f"{fairness(measured)}Versions: {versions}."])
