"""The grids from which the options in configs/README.md are chosen, and the sweep that chooses them.

    python -m benchmarks results --fields sentiment --tune

For each algorithm this is `jaxdist sweep CONFIG --halving --seeds 1`, with a `--set` for each word of its
grid, and with the evaluations and the simulated cluster of results.py. Halving favors settings that start
fast, so a setting that equals the config's defaults is always trained to the end, and wins if it ends better.
The winners are kept in tuning.json.
"""

import json
from collections.abc import Callable, Sequence
from pathlib import Path

from jaxdist.run.config.config_file import Config
from jaxdist.run.experiment import better_of
from jaxdist.run.reports.comparison import Run, final_values
from jaxdist.run.sweeps import halving, sweep
from jaxdist.storage.metric_records import metric_names, read_metrics
from jaxdist.type_aliases import Log

CHOSEN = Path(__file__).with_suffix(".json")
_GPT_OUTER = "clip=1 outer_learning_rate=1 outer_momentum=0.7"
_DETECTION = "learning_rate=0.005,0.01 epsilon=1e-8,0.001"
# By the name of a row. All algorithms of a field have a grid, or none, and their grids are equally large.
GRIDS = {
    "detection --algorithm all_reduce": _DETECTION,
    "detection --algorithm gossip": f"{_DETECTION} topology=lazy_ring",
    "detection --algorithm diloco": _DETECTION,
    "detection --algorithm federated": f"{_DETECTION} server_momentum=0.5",
    "gpt --algorithm all_reduce": "learning_rate=0.002,0.003 clip=1",
    "gpt --algorithm gossip": "learning_rate=0.002,0.003 clip=1",
    "gpt --algorithm diloco": f"learning_rate=0.001,0.0015 {_GPT_OUTER}",
    "gpt --algorithm compressed": f"learning_rate=0.001,0.0015 {_GPT_OUTER}",
    "recommend --algorithm all_reduce": "learning_rate=0.01,0.02 epsilon=1e-8,0.001",
    "recommend --algorithm compressed": "learning_rate=0.01,0.02 epsilon=1e-8,0.001",
    "recommend --algorithm gossip": "learning_rate=0.2,0.4 epsilon=0.003,0.01",
    "recommend --algorithm diloco": "learning_rate=0.1,0.2 epsilon=0.003,0.01 outer_momentum=0.8",
    "sentiment --algorithm all_reduce": "learning_rate=0.003,0.005,0.007,0.01",
    "sentiment --algorithm gossip": "learning_rate=0.007,0.01,0.014,0.02",
    "sentiment --algorithm diloco": "learning_rate=0.005,0.007,0.01,0.014",
    "sentiment --algorithm federated": "learning_rate=0.02,0.05 server_momentum=0.5,0.8",
    "translation --algorithm all_reduce": "learning_rate=0.002,0.004",
    "translation --algorithm gossip": "learning_rate=0.008 epsilon=0.001,0.003",
    "translation --algorithm diloco": "learning_rate=0.004 epsilon=0.001,0.003 outer_learning_rate=1",
    "translation --algorithm federated": "learning_rate=0.004 epsilon=0.001,0.003 server_momentum=0.5",
}
# What explains the gaps that remain after tuning, by field.
GAPS = {
    "detection": (
        "The gap of DiLoCo comes from the local steps and the outer momentum. `federated` also resets "
        "Adam's moments in every round. Gossip needs [lazy "
        "weights](../docs/algorithms/gossip.md#momentum-and-lazy-weights)."
    ),
    "gpt": (
        "DiLoCo is behind because of the local steps, and because each worker's Adam sees only its own "
        "small batch. `python -m benchmarks less_communication` tunes it for a longer run."
    ),
    "translation": (
        "`federated` stays far behind because it resets Adam's moments in every round."
    ),
}


def settings(name: str) -> list[sweep.Member]:
    """The runs of the sweep of a row, all with seed 0."""
    return sweep.members(GRIDS[name].split(), seeds=1)


def tune(
    name: str,
    read: Callable[[Sequence[sweep.Member]], Sequence[Config]],
    folder: Path,
    *,
    one_by_one: bool,
    log: Log,
) -> None:
    """Runs the sweep of a row, and records its winner.

    Args:
      name: a key of `GRIDS`.
      read: returns the config of each run.
      folder: the folder of the sweep.
      one_by_one: whether to train one run after another.
      log: shows a message to the user.
    """
    runs = settings(name)
    defaults, *configs = read([sweep.Member("defaults", "defaults", ()), *runs])
    ends = halving.train_all(configs, folder, runs, one_by_one=one_by_one, log=log)
    if ends is None:
        raise KeyboardInterrupt
    log(halving.table(ends, folder, runs))
    winner = next(run for run in runs if run.group == next(iter(ends)))
    for run, config in zip(runs, configs, strict=True):
        if config.keywords == defaults.keywords and run != winner:
            if not sweep.train_all([config], folder, [run], one_by_one=True, log=log):
                raise KeyboardInterrupt
            winner = _best([winner, run], config, folder)
    winners = json.loads(CHOSEN.read_text("utf-8")) | {name: winner.group}
    CHOSEN.write_text(json.dumps(winners, indent=2, sort_keys=True) + "\n", "utf-8")


def _best(runs: Sequence[sweep.Member], config: Config, folder: Path) -> sweep.Member:
    """The finished run that is best by the first metric with a direction."""
    records = {run: read_metrics(folder / run.name) for run in runs}
    metric = next(x for x in metric_names(records[runs[0]]) if better_of(config.experiment, x))
    best = max if better_of(config.experiment, metric) == "higher" else min
    return best(runs, key=lambda run: final_values(Run(records[run], {}))[metric])


def chosen(name: str) -> list[str]:
    """The tuned options of a row, such as `["learning_rate=0.01"]`; empty if it is not tuned."""
    winner = json.loads(CHOSEN.read_text("utf-8")).get(name)
    return winner.split(",") if winner else []


def options(name: str) -> str:
    """The tuned options of a row, as on a command line."""
    pairs = (option.split("=") for option in chosen(name))
    return " ".join(f"--{key.replace('_', '-')} {value}" for key, value in pairs)


def note(names: Sequence[str]) -> str:
    """Says whether the rows of a field are tuned, and explains their gaps."""
    if not all(map(chosen, names)):
        return "**Untuned:** every algorithm has the defaults of its config."
    field = names[0].replace("_", " ").split()[0]
    text = f"**Tuned:** every algorithm has the best of {len(settings(names[0]))} settings."
    return f"{text} {GAPS.get(field, '')}".strip()
