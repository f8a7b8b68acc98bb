"""Groups runs that differ only in their seed, and averages their curves."""

import itertools
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdist.run.reports.code_versions import list_adjusted_options, same_code, same_numbers
from jaxdist.run.reports.comparison import Run
from jaxdist.run.reports.run_options import Options, find_varying, list_options, parse_folder_name

POINTS = 150  # the most points of a curve
COSTS = ("step", "bytes_sent", "seconds", "simulated_seconds", "network_seconds")
SEED = re.compile(r"(^|[,/])seed=[^,/]*")
SETTING = "setting"  # The field of a record with the mark of `sweeps/checked_seeds.py`.
ALL_SEEDS = "all seeds"


class Group(NamedTuple):
    """Runs that differ only in their seed.

    Attributes:
      name: the name of the folders, without what all groups share.
      runs: one for each seed.
      folders: the path of each run.
    """

    name: str
    runs: tuple[Run, ...]
    folders: tuple[str, ...] = ()


class Curve(NamedTuple):
    """The mean of a metric over the seeds of a group.

    Attributes:
      costs: for each of `COSTS` that all runs recorded, its mean over the seeds at each point.
      mean: the metric at each point.
      deviation: its standard deviation over the seeds; 0 for a single run.
    """

    costs: dict[str, np.ndarray]
    mean: np.ndarray
    deviation: np.ndarray


def grouped(runs: Mapping[str, Run]) -> list[Group]:
    """Groups runs by their config and all options but the seed. Two runs of the same seed stay apart.

    Args:
      runs: by the path of their folder.

    Example:
      >>> def run(**keywords):
      ...     return Run([], {"config": "a.py", "source": "", "keywords": keywords})
      >>> groups = grouped({f"runs/rate=1,seed={n}": run(rate=1, seed=n) for n in (0, 1)})
      >>> [(group.name, len(group.runs)) for group in groups]
      [('rate=1', 2)]
    """
    names = shorten_paths(list(runs))
    swept = {path: _find_swept_values(path, run) for path, run in runs.items()}

    def are_seeds(a: str, b: str) -> bool:
        shared = swept[a].keys() & swept[b].keys()
        has_same_values = all(swept[a][name] == swept[b][name] for name in shared)
        return has_same_values and _other_seed(runs[a].record, runs[b].record)

    members: list[list[str]] = []
    for path in runs:
        for paths in members:
            if all(are_seeds(path, other) for other in paths):
                paths.append(path)
                break
        else:
            members.append([path])

    groups = []
    for paths in members:
        name = _common_name([names[path] for path in paths])
        groups.append(Group(name, tuple(runs[path] for path in paths), tuple(paths)))
    return groups


def list_shared_options(groups: Sequence[Group]) -> list[Options]:
    """For each group, the options that have the same value in all its runs, without the seed."""
    records = {
        path: run.record
        for group in groups
        for path, run in zip(group.folders, group.runs, strict=True)
    }
    options = list_options(records)
    shared = []
    for group in groups:
        of_runs = [options[path] for path in group.folders]
        left_out = {"seed", *find_varying(of_runs)}
        shared.append({name: x for name, x in of_runs[0].items() if name not in left_out})
    return shared


def _find_swept_values(path: str, run: Run) -> dict[str, str]:
    """The values of a script's sweep. Only the folder's name tells two lambdas or optimizers apart."""
    if run.record.get("config"):
        return {}
    return {
        name: text
        for name, text in parse_folder_name(path).items()
        if name != "seed" and name.partition(".")[0] in run.record["keywords"]
    }


def _other_seed(a: Mapping[str, Any], b: Mapping[str, Any]) -> bool:
    """Whether two records differ in their seed, and in nothing else."""
    if a["keywords"].get("seed") == b["keywords"].get("seed"):
        return False
    if SETTING in a and a[SETTING] == b.get(SETTING):
        return same_code({**a, "config": ""}, {**b, "config": ""})

    first, second = a["keywords"], b["keywords"]
    # A config may have gained options for a new algorithm. For `jd.train`, `data` is a hash of the first
    # batch.
    names = {*first} & {*second} if a["source"] != b["source"] else {*first, *second}
    names -= {"seed"} if a.get("config") else {"seed", "data"}
    names -= list_adjusted_options(a) | list_adjusted_options(b)
    return (
        all(first.get(name) == second.get(name) for name in names)
        and a.get("init_from") == b.get("init_from")
        and same_code(a, b)
        and same_numbers(a, b)
    )


def shorten_paths(paths: Sequence[str]) -> dict[str, str]:
    """Strips the folders that all paths share, and the user's folders above a run or a sweep."""
    parts = [path.rstrip("/").split("/") for path in paths]
    shared = _shared([folders[:-1] for folders in parts])
    below = [names[shared:] for names in parts]

    def short(path: str, names: list[str]) -> str:
        for size in range(1 + ("=" in names[-1]), len(names)) if path.startswith("/") else ():
            if sum(other[-size:] == names[-size:] for other in below) == 1:
                return "/".join(names[-size:])
        return "/".join(names)

    return dict(zip(paths, map(short, paths, below, strict=True), strict=True))


def _shared(sequences: Sequence[Sequence[str]]) -> int:
    """The length of the common prefix of all sequences."""
    levels = zip(*sequences, strict=False)
    return len([*itertools.takewhile(lambda items: len({*items}) == 1, levels)])


def _common_name(names: Sequence[str]) -> str:
    """The names of the runs of a group, without their seeds.

    >>> _common_name(["a/seed=0"]), _common_name(["a/seed=0", "a/seed=1"]), _common_name(["b", "c"])
    ('a/seed=0', 'a', 'b, c')
    """
    if len(names) == 1:
        return names[0]
    return ", ".join(dict.fromkeys(map(remove_seed, names)))


def remove_seed(name: str) -> str:
    """The name of a run's setting.

    >>> remove_seed("rate=0.1,seed=2"), remove_seed("seed=2")
    ('rate=0.1', 'all seeds')
    """
    return SEED.sub("", name).strip(",/") or ALL_SEEDS


def curve(group: Group, metric: str) -> Curve | None:
    """The mean of a metric at the steps where all runs of a group have a finite value; None without any.

    More than `POINTS` values are averaged in blocks of the same size; each has the costs of its last step.

    Example:
      >>> lines = [{"step": n, "bytes_sent": 8 * n, "loss": 1 / n} for n in (1, 2, 4)]
      >>> curve(Group("a", (Run(lines, {}),)), "loss").costs["bytes_sent"]
      array([ 8., 16., 32.])
    """
    seen: list[dict[int, Mapping[str, Any]]] = [
        {line["step"]: line for line in run.lines if math.isfinite(line.get(metric, math.nan))}
        for run in group.runs
    ]
    steps = sorted(set.intersection(*({*lines} for lines in seen)))
    if not steps:
        return None

    starts = np.arange(0, len(steps), -(-len(steps) // POINTS))
    ends = np.append(starts[1:], len(steps))

    def values(key: str) -> np.ndarray:
        """An array (runs, steps) of a field."""
        return np.array([[lines[t].get(key, math.nan) for t in steps] for lines in seen], float)

    costs = {key: values(key)[:, ends - 1].mean(0) for key in COSTS}
    metrics = np.add.reduceat(values(metric), starts, axis=1) / (ends - starts)
    spread = metrics.std(0, ddof=1) if len(seen) > 1 else np.zeros(metrics.shape[1])
    # A resumed run may have gained or lost its simulated clock, and then has no curve on that axis.
    known = {key: cost for key, cost in costs.items() if np.isfinite(cost).all()}
    return Curve(known, metrics.mean(0), spread)
