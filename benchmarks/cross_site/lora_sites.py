"""Four sites fine-tune SmolLM2-135M with LoRA on four kinds of text, compared with pooled training.

    python -m benchmarks lora_sites    # needs the extra `pretrained` and apt-get, and takes about three hours

Finished runs are kept in `runs/lora_sites`, so a stopped command continues with the run that it had begun.

Four sites fine-tune SmolLM2-135M with `--recipe fine_tuning`: LoRA of rank 8, and DiLoCo with a period of 30.
Each has another kind of text: the source of CPython's standard library, German quotations from fortunes-de,
the GNU Collaborative International Dictionary of English, or the troff source of the Linux man-pages. A site
takes 150 steps of 64 tokens. Pooled training is data parallelism on the same batches. The loss is in nats per
token, on 4,032 tokens of held-out documents of each kind.

Both sides try three settings in one launch, with seed 0 on a validation set. The best of each are repeated
with seeds 1 to 5, and the table shows seed 1. In all five, the sites are separate `jaxdist train`
commands with a shared folder.

A site alone sees a quarter of the tokens, with the learning rate of pooled training. All adapters begin with
the same matrices, and their mean is that of each matrix.
"""

import contextlib
import math
import platform
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.cross_site import four_texts
from benchmarks.cross_site.four_texts import KINDS, get_file
from benchmarks.cross_site.lora_in_one_launch import (
    evaluate_pretrained,
    train_alone,
    train_together,
)
from benchmarks.cross_site.site_tuning import CONFIG, SITES, Options
from benchmarks.harness.provenance import load_or_run
from jaxdist.errors import Refused
from jaxdist.run.config.recipes import format_flags
from jaxdist.storage.metric_records import read_metrics

Losses = dict[str, Sequence[float]]

POOLED = "pooled training"
RECIPE = "four sites"
PRETRAINED = "before fine-tuning"
TUNING = {"seed": 0, "split": "validation", "test_windows": 21}
TESTING = {"split": "test", "test_windows": 63}
ALGORITHMS: dict[str, Options] = {
    POOLED: {"algorithm": "all_reduce"},
    RECIPE: {"algorithm": "diloco", "period": 30, "compress": "int8"},
}
# Both sides try equally many settings.
CANDIDATES: dict[str, list[Options]] = {
    POOLED: [{"learning_rate": rate} for rate in (1e-3, 2e-3, 4e-3)],
    RECIPE: [
        {"learning_rate": 2e-3, "outer_rate": 1.0, "outer_momentum": 0.5},
        {"learning_rate": 2e-3, "outer_rate": 1.2, "outer_momentum": 0.5},
        {"learning_rate": 3e-3, "outer_rate": 1.2, "outer_momentum": 0.5},
    ],
}


def train_sites(folder: Path, *, split: str, **options: Any) -> dict[str, Any]:
    """Runs `jaxdist train` at each site, which evaluates the common model on its own held-out text."""
    with contextlib.ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=folder)))
        common = ["train", CONFIG, "--model", options.pop("model"), *format_flags(options).split()]
        common += ["--sites", SITES, "--workers", SITES, "--folder", root / "shared"]
        processes = []
        for site, kind in enumerate(KINDS):
            words = [*common, "--site", site, "--workdir", root / kind]
            words += ["--file", get_file(folder, kind, "train")]
            words += ["--held-out", get_file(folder, kind, split)]
            command = [sys.executable, "-m", "jaxdist", *map(str, words)]
            process = stack.enter_context(subprocess.Popen(command, stdout=sys.stderr))
            stack.callback(process.kill)
            processes.append(process)
        wait_for_all(processes)
        records = [read_metrics(root / kind) for kind in KINDS]

    losses = [math.log(site[-1]["test/perplexity"]) for site in records]
    return {
        "losses": [*losses, float(np.mean(losses))],
        "message_bytes": sum(record.get("outer_bytes_written", 0) for record in records[0]),
    }


def wait_for_all(
    processes: Sequence[subprocess.Popen[bytes]], *, until: Callable[[], bool] = lambda: False
) -> None:
    """Waits for the sites' end, or a condition. Exits if one fails, for which the others would wait."""
    while not until():
        codes = [process.poll() for process in processes]
        if any(codes):
            sys.exit(f"a site has failed; the exit codes are {codes}")
        if None not in codes:
            return
        time.sleep(1)


def run_once(folder: Path, function: Callable[..., Any], options: Options) -> dict[str, Any]:
    """The result of a training, which is repeated only if the folder does not have it."""
    return load_or_run(folder / function.__name__, partial(function, folder), **options)


def tune(folder: Path, size: Options) -> tuple[dict[str, Options], str]:
    """Returns the best options of each side, and sentences that name them."""
    best, lines = {}, []
    for side, candidates in CANDIDATES.items():
        losses = []
        for candidate in candidates:
            result = run_once(folder, train_together, size | TUNING | ALGORITHMS[side] | candidate)
            losses.append(result["losses"][-1])
            print(f"validation loss {losses[-1]:.3f}: {format_flags(candidate)}", file=sys.stderr)
        winner = candidates[np.nanargmin(losses)]
        best[side] = ALGORITHMS[side] | winner
        lines.append(f"The best setting of {side} is `{format_flags(winner)}`.")
    return best, "\n".join(lines)


def confirm(folder: Path, testing: Options, best: Mapping[str, Options]) -> Losses:
    """The test losses of one seed: before training, after pooled training, and through real sites."""
    return {
        PRETRAINED: run_once(folder, evaluate_pretrained, testing)["losses"],
        POOLED: run_once(folder, train_together, testing | best[POOLED])["losses"],
        RECIPE: run_once(folder, train_sites, testing | best[RECIPE])["losses"],
    }


def percent_of_pooled(rows: Losses, name: str) -> float:
    """How much a row improves the mean loss, in percent of the improvement of pooled training."""
    before = rows[PRETRAINED][-1]
    return 100 * (before - rows[name][-1]) / (before - rows[POOLED][-1])


def format_seeds(confirmations: Sequence[Losses]) -> str:
    """A sentence with the sites' share for each seed, and the mean of these shares."""
    shares = [percent_of_pooled(rows, RECIPE) for rows in confirmations]
    each = ", ".join(f"{share:.1f} %" for share in shares)
    return (
        f"The sites reach **{np.mean(shares):.1f} %** on average. Seed by seed, they reach {each}."
    )


def format_losses(rows: Losses) -> str:
    """The table of the test losses, of which each row has one for each kind of text and their mean."""
    lines = [
        f"| test loss | {' | '.join(KINDS)} | mean | share of the pooled improvement |",
        "|---|" + "--:|" * (len(KINDS) + 2),
    ]
    for name, losses in rows.items():
        cells = " | ".join(f"{loss:.3f}" for loss in losses)
        lines.append(f"| {name} | {cells} | {percent_of_pooled(rows, name):z.1f} % |")
    return "\n".join(lines)


def measure(
    *,
    model: str = "HuggingFaceTB/SmolLM2-135M",
    steps: int = 150,
    context: int = 64,
    batch_size: int = 1,
    folder: Path = Path("runs/lora_sites"),
    seeds: int = 5,
) -> str:
    """Tunes both sides in one launch, and compares their best settings with new seeds.

    Args:
      model: a name on Hugging Face, or a folder
      steps: the length of each training, a multiple of 30
      context: the tokens of a row
      batch_size: the rows of a site in a step
      folder: keeps the texts and the finished runs
      seeds: the number of new seeds; the sites train alone only with the first
    """
    if seeds < 1:
        raise Refused(f"--seeds must be at least 1, not {seeds}")

    versions = four_texts.prepare(folder)
    size = {"model": model, "lora": 8, "context": context, "batch_size": batch_size, "steps": steps}
    best, settings = tune(folder, size)

    trials = [size | TESTING | {"seed": seed} for seed in range(1, seeds + 1)]
    confirmations = [confirm(folder, trial, best) for trial in trials]
    sites = run_once(folder, train_sites, trials[0] | best[RECIPE])
    alone = run_once(folder, train_alone, trials[0] | best[POOLED])
    rows = {
        **confirmations[0],
        "the mean of four separate adapters": alone["losses"],
        **{f"alone on {kind}": losses for kind, losses in zip(KINDS, alone["sites"], strict=True)},
    }
    about = (
        f"The messages of a site had {sites['message_bytes'] / 1e6:.1f} MB in all. The texts are those of "
        f"Python {platform.python_version()}, {versions}."
    )
    return "\n\n".join([format_losses(rows), format_seeds(confirmations), settings, about])
