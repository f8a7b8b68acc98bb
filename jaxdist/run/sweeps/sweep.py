"""Trains a config with several values of its options, each in its own folder, and compares the results.

Runs whose programs differ only in numbers are trained together (`jaxdist/run/sweeps/train_together.py`).
"""

import contextlib
import dataclasses
import gc
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist import limits
from jaxdist.errors import NotFinite, Refused
from jaxdist.processes.lifecycle import protocol
from jaxdist.run.config import config_file, recorded_options
from jaxdist.run.config.config_file import Config
from jaxdist.run.config.repeated_flags import split_flags
from jaxdist.run.config.stored_choices import read_choices
from jaxdist.run.early_stopping import stop_at
from jaxdist.run.entry.train_config import train_config
from jaxdist.run.mesh_layout import read_workers
from jaxdist.run.record.compiled_programs import sharing_programs
from jaxdist.run.reports.run_options import SEED, is_option_name
from jaxdist.run.reports.seeds import remove_seed
from jaxdist.run.sweeps.checked_seeds import mark_seeds
from jaxdist.run.sweeps.existing_runs import check_folders, has_reached_end
from jaxdist.run.sweeps.folder_names import folder_name
from jaxdist.run.sweeps.groups import group_by_program, why_not_grouped
from jaxdist.run.sweeps.progress_lines import with_progress
from jaxdist.run.sweeps.train_together import train_together
from jaxdist.storage import file_lock, paths
from jaxdist.storage.metric_records import Target
from jaxdist.storage.stored_run import StoredRun
from jaxdist.type_aliases import Log, SweepResume
from jaxdist.utils.arguments import is_count


class Member(NamedTuple):
    """A run of a sweep.

    Attributes:
      name: the name of its folder, such as `learning_rate=0.1,seed=0`.
      group: the name without the seed.
      arguments: its command line.
    """

    name: str
    group: str
    arguments: tuple[str, ...]


def members(values: Sequence[str], seeds: int) -> list[Member]:
    """All combinations of the values, each with all seeds.

    Args:
      values: for each keyword its values: `learning_rate=0.05,0.1`.
      seeds: the number of seeds, from 0 on; 0: the keyword `seed` keeps its default.

    Raises:
      Refused: a text has another form, a keyword is given twice, or there is nothing to vary.

    Example:
      >>> [run.name for run in members(["steps=10,20"], seeds=2)]
      ['steps=10,seed=0', 'steps=10,seed=1', 'steps=20,seed=0', 'steps=20,seed=1']
      >>> [run.arguments for run in members(["shuffled=True,False"], seeds=0)]
      [('--shuffled',), ('--no-shuffled',)]
    """
    choices: dict[str, list[str]] = {}
    for text in values:
        name, _, listed = text.partition("=")
        name = name.strip().replace("-", "_")
        given = [value.strip() for value in listed.split(",")]
        if not is_option_name(name) or not all(given) or len({*given}) < len(given):
            raise Refused(
                f"--set {text}: expected an option of the config and different values for it; write --set "
                "learning_rate=0.05,0.1"
            )
        if name in choices or (name == SEED and seeds):
            raise Refused(f"--set {text}: {name} is given twice; write all values in one place")
        choices[name] = given
    return [member for member, _ in combinations(choices, seeds)]


def combinations(
    choices: Mapping[str, Sequence[Any]], seeds: int
) -> list[tuple[Member, dict[str, Any]]]:
    """All combinations of the values, each with all seeds, as runs and as keywords.

    Raises:
      Refused: there is nothing to vary, or two runs have the same name.
    """
    if not is_count(seeds, least=0):
        raise Refused(f"--seeds {seeds}: expected one or more; write --seeds 3")
    if not choices and not seeds:
        raise Refused("nothing varies: write --set learning_rate=0.05,0.1, or --seeds 3")
    limits.check(
        limits.RUNS, math.prod(map(len, choices.values())) * (int(seeds) or 1), "the sweep"
    )
    made, names = [], set()
    for combination in itertools.product(*choices.values()):
        group = dict(zip(choices, combination, strict=True))
        for seed in range(seeds) if seeds else [None]:
            every = group if seed is None else {**group, SEED: seed}
            words = tuple(itertools.chain(*itertools.starmap(_option, every.items())))
            run = Member(folder_name(every), folder_name(group) or "all seeds", words)
            if run.name in names:
                raise Refused(f"{run.name} is given twice: write different values")
            made.append((run, every))
            names.add(run.name)
    return made


def in_folder(runs: Sequence[Member], folder: Path) -> list[Member]:
    """The runs with the names that they have in the folder of a sweep."""
    return [run._replace(name=recorded_options.find_swept_run(folder, run.name)) for run in runs]


def _option(name: str, value: Any) -> tuple[str, ...]:
    """The command-line words of an option. A boolean flag has no value.

    >>> _option("optimizer.nesterov", False)
    ('--optimizer.no-nesterov',)
    """
    owner, dot, field = name.rpartition(".")
    switch = {"true": (f"--{name}",), "false": (f"--{owner}{dot}no-{field}",)}
    return switch.get(str(value).lower(), (f"--{name}", str(value)))


def run_all(
    path: str,
    arguments: Sequence[str],
    folder: Path,
    runs: Sequence[Member],
    *,
    until: Target | None = None,
    one_by_one: bool = False,
    log: Log = print,
    resume: SweepResume = "auto",
) -> bool:
    """Trains each run in a folder named for its values; a run that is finished already is not repeated.

    Args:
      path: the config file.
      arguments: options that all runs have in common.
      folder: the folder of the sweep.
      runs: the result of `members`.
      until: each run ends when it has reached this value. None means after all steps.
      one_by_one: whether to train one run after another, which needs the memory of a single run.
      log: shows a message to the user.
      resume: see `check_folders`.

    Returns:
      Whether all runs ended; False after Ctrl-C. A run whose loss or parameters are no longer finite has
      ended, too: it keeps its metrics.

    Raises:
      Refused: the config rejects the values of one of the runs, or see `check_folders`. No run has started.
    """
    configs = read_all(path, arguments, runs, log, folder)
    configs = [_ending_at(config, until) for config in configs]
    check_folders(configs, [folder / run.name for run in runs], log, resume=resume)
    return train_all(configs, folder, runs, one_by_one=one_by_one, log=log)


def read_all(
    path: str,
    arguments: Sequence[str],
    runs: Sequence[Member],
    log: Log,
    folder: Path | None = None,
) -> list[Config]:
    """The config of each run; see `run_all`."""
    return [
        config_file.read(
            path,
            _override_options(arguments, run.arguments),
            choices={} if folder is None else read_choices(folder / run.name),
            workers=None if folder is None else read_workers(folder / run.name),
        )
        for run in with_progress(runs, f"reading {path} for each run", log)
    ]


def _override_options(common: Sequence[str], own: Sequence[str]) -> list[str]:
    """The command line of a run, whose own value of an option replaces the common one."""
    names = {flag.name for flag in split_flags(own) if flag.name}
    words = [word for flag in split_flags(common) if flag.name not in names for word in flag.words]
    return [*words, *own]


def train_all(
    configs: Sequence[Config],
    folder: Path,
    runs: Sequence[Member],
    *,
    one_by_one: bool,
    log: Log,
) -> bool:
    """Trains the runs of some configs, whose folders `check_folders` has accepted; see `run_all`."""
    with sharing_programs():
        finished = _train_incomplete(configs, folder, runs, one_by_one=one_by_one, log=log)
    settings: dict[str, list[Path]] = {}
    for run in runs:
        settings.setdefault(remove_seed(run.group), []).append(folder / run.name)
    for folders in settings.values():
        mark_seeds(folders)
    return finished


def _train_incomplete(
    configs: Sequence[Config], folder: Path, runs: Sequence[Member], *, one_by_one: bool, log: Log
) -> bool:
    complete = _complete(configs, [folder / run.name for run in runs], log)
    # Complete runs would be compiled again, only to find that nothing is left to do.
    configs = [config for config, done in zip(configs, complete, strict=True) if not done]
    runs = [run for run, done in zip(runs, complete, strict=True) if not done]
    reasons = [
        "--one-by-one" if one_by_one else why_not_grouped(config.experiment) for config in configs
    ]
    for reason in sorted({*filter(None, reasons)}):
        log(f"{reasons.count(reason)} of {len(runs)} runs are trained one by one: {reason}")
    able, left = [place for place, reason in enumerate(reasons) if not reason], {*range(len(runs))}
    for group in group_by_program([configs[place] for place in able], log) if len(able) > 1 else []:
        places = [able[place] for place in group.places]
        if len(places) == 1:
            log(f"{runs[places[0]].name} is trained by itself: no other run has the same program")
            continue
        names = " to ".join(runs[place].name for place in (places[0], places[-1]))
        log(f"{len(places)} of {len(runs)} runs are trained together, in one program: {names}")
        folders = [folder / runs[place].name for place in places]
        if not train_together(group, [configs[place] for place in places], folders, log=log):
            return False
        left.difference_update(places)
        _release_arrays()
    for place in sorted(left):
        log(f"run {place + 1} of {len(runs)}: {runs[place].name}")
        try:
            if not train_config(configs[place], folder / runs[place].name, log=log).finished:
                return False
        except NotFinite as error:
            log(f"{runs[place].name} ended: {error}")
        _release_arrays()
    return True


def _release_arrays() -> None:
    """Frees the states that reference cycles of ended runs still hold, before the next run needs memory."""
    if gc.get_freeze_count():  # Only the command collects rarely, and only there is this quick.
        gc.collect()


def _complete(configs: Sequence[Config], folders: Sequence[Path], log: Log) -> list[bool]:
    """Whether each run has saved its last step."""
    complete = [
        has_reached_end(config, StoredRun.observe(folder))
        for config, folder in zip(configs, folders, strict=True)
    ]
    if any(complete):
        log(f"{sum(complete)} of {len(folders)} runs are complete already")
    return complete


@contextlib.contextmanager
def sweep_lock(folder: Path) -> Iterator[None]:
    """Holds the lock by which `jaxdist watch` knows that a sweep is running.

    Args:
      folder: the folder of the sweep. A second sweep in the same folder runs without a lock.
    """
    paths.check_for_checkpoints(folder)
    with contextlib.ExitStack() as held:
        with contextlib.suppress(Refused):
            held.enter_context(file_lock.hold_lock(folder / protocol.SWEEP_LOCK, folder=folder))
        yield


def _ending_at(config: Config, until: Target | None) -> Config:
    """The config with an experiment that also ends at a target."""
    if until is None:
        return config
    experiment = config.experiment
    stop = stop_at(until, experiment.stop)
    return config._replace(experiment=dataclasses.replace(experiment, stop=stop))
