"""jaxdist sweep: trains a config with several values and seeds, and compares the results."""

import contextlib
import gc
import shlex
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated

import tyro
from tyro.conf import Suppress

from jaxdist.cli import printing
from jaxdist.cli.types import LOCAL_FOLDER
from jaxdist.processes.lifecycle import protocol
from jaxdist.storage import paths
from jaxdist.type_aliases import SweepResume
from jaxdist.utils import terminal
from jaxdist.utils.credentials import conceal_words

# Tracing makes many objects that stay alive. With Python's default, searching them takes a tenth of the time.
OBJECTS_BETWEEN_COLLECTIONS = 50_000


def run(
    config: str,
    /,
    *,
    values: Annotated[
        tyro.conf.UseAppendAction[tuple[str, ...]],
        tyro.conf.arg(name="set", metavar="KEYWORD=VALUE,VALUE,..."),
    ] = (),
    seeds: int = 0,
    halving: bool = False,
    metric: str | None = None,
    until: str | None = None,
    one_by_one: bool = False,
    workdir: Annotated[Path | None, LOCAL_FOLDER] = None,
    resume: SweepResume = "auto",
    arguments: Suppress[Sequence[str]] = (),
) -> int:
    """Train a config with several values and seeds, and compare the results.

    Args:
      config: a config file, such as one created by jaxdist new
      values: an option of the config and its values, for example learning_rate=0.05,0.1, or
        optimizer.momentum=0,0.9 for a nested one
      seeds: the number of seeds for each combination of values; 0 trains once, with the config's seed
      halving: use successive halving: train all settings for a few steps, the better half for twice as many,
        and so on until the last step
      metric: the metric that --halving compares, for example test/accuracy (default: that of --best, or
        else the first one that is known to be better high or low)
      until: end each run when a metric reaches a value, for example test/accuracy=0.95, and sort by the steps
        needed
      one_by_one: train the runs one after another instead of together, which needs less memory
      workdir: the folder for all runs (default: runs/CONFIG_sweep)
      resume: overwrite trains the runs again whose experiment has changed, and keeps the others
      arguments: the options of the config, the same for all runs

    Returns:
      The exit code.
    """
    with _importing_without_collection():
        from jaxdist.processes import signals
        from jaxdist.run.sweeps import halving as successive_halving
        from jaxdist.run.sweeps import results_table, sweep
        from jaxdist.storage import metric_records

    if until and halving:
        printing.refuse(
            "--halving compares runs at equal steps, and --until ends them: use only one of them"
        )
    if metric and not halving:
        printing.refuse(f"--metric {metric} is for --halving: write --halving --metric {metric}")
    target = metric_records.read_target("--until", until) if until else None
    runs = sweep.members(values, seeds)
    folder = workdir or paths.folder(f"runs/{Path(config).stem}_sweep")
    runs = sweep.in_folder(runs, folder)

    def log(line: str) -> None:
        terminal.print_line(line, sys.stdout)

    text = None
    with signals.forward_signals(), sweep.sweep_lock(folder):
        given = (config, arguments, folder, runs)
        if halving:
            ends = successive_halving.run_all(
                *given, metric=metric, one_by_one=one_by_one, log=log, resume=resume
            )
            text = successive_halving.table(ends, folder, runs) if ends else None
        elif sweep.run_all(*given, until=target, one_by_one=one_by_one, log=log, resume=resume):
            text = results_table.table(runs, folder, until=target)
    if text is None:
        options = [word for text in values for word in ("--set", text)]
        options += ["--seeds", str(seeds)] if seeds else []
        options += ["--halving"] if halving else []
        options += ["--metric", metric] if metric else []
        options += ["--until", until] if until else []
        options += ["--one-by-one"] if one_by_one else []
        again = ["jaxdist", "sweep", config, *arguments, *options, "--workdir", str(folder)]
        printing.row("to continue", shlex.join(conceal_words(again)))
        return protocol.RESTART
    print(text)
    printing.row("run folders", folder)
    return 0


@contextlib.contextmanager
def _importing_without_collection() -> Iterator[None]:
    """Keeps the garbage collector away from the objects of JAX's modules, and then lets it run less often."""
    if "jax" in sys.modules:  # The process belongs to another program.
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.set_threshold(OBJECTS_BETWEEN_COLLECTIONS)
        gc.enable()
