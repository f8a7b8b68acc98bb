"""`jd.compare`: compares runs, sweeps and configs, of which it trains the last first."""

import numbers
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.run.record.run_folder import read_record
from jaxdist.run.reports import run_reading
from jaxdist.run.reports.compared_runs import Comparison, compare_runs, write_files
from jaxdist.run.reports.keyword_messages import as_keywords, naming_keywords
from jaxdist.run.reports.request import Request, check_request
from jaxdist.run.reports.tail_metrics import distinct
from jaxdist.storage import home
from jaxdist.type_aliases import Log
from jaxdist.utils import terminal
from jaxdist.utils.any_mesh import under_any_mesh
from jaxdist.utils.arguments import log_nothing, log_of

FilePath = str | os.PathLike[str]
Limits = tuple[float | None, float | None]


@under_any_mesh
@terminal.outlive_reader()
def compare(
    *runs: Any,
    target: str | None = None,
    network: str | None = None,
    step_seconds: float = 0.0,
    metric: str | Sequence[str] = (),
    against: str | Sequence[str] = (),
    panels: str | Sequence[str] = (),
    xlim: Limits | Mapping[str, Limits] | None = None,
    ylim: Limits | Mapping[str, Limits] | None = None,
    xscale: str | Mapping[str, str] | None = None,
    yscale: str | Mapping[str, str] | None = None,
    name: Mapping[Any, str] | None = None,
    math: bool = False,
    width: float | None = None,
    to: FilePath | Sequence[FilePath] = (),
    output: FilePath | None = None,
    workdir: FilePath | None = None,
    log: Callable[[str], None] | None = None,
    verbose: bool = True,
) -> Comparison:
    """Compares runs, and returns their table and Matplotlib figures.

    This is `jaxdist compare` for a script or a notebook. Runs that differ only in their seed are one
    setting, which is shown as their mean with one standard deviation. Unlike the command, it writes only the
    files that `to`, `output` and `workdir` ask for.

    Args:
      *runs: folders or URLs of runs and sweeps, results of `jd.train` and `jd.sweep`, config files, or lists
        of these. A config is trained first, in `WORKDIR/runs/CONFIG`.
      target: sorts the settings by the steps until a metric reaches a value: `"test/accuracy=0.95"`.
      network: adds the seconds on a network of `jd.network.PRESETS`, such as `"ethernet_1g"`.
      step_seconds: the compute time of a worker in one step, for `network`.
      metric: the metrics to show, each in a row of plots. By default the table has all, and `figure` the
        first.
      against: the x axes, each in a column of plots: `"steps"`, `"bytes"`, `"seconds"`, `"simulated"` or
        `"network"`. The name of an option plots the last value of each metric against that option.
      panels: an option, or several, whose values get a plot each.
      xlim: the limits of the x axes, `(low, high)`, of which one may be None; or a dict of them by axis.
      ylim: the same for the y axes; a dict has them by metric.
      xscale: `"linear"`, `"log"` or `"symlog"`; or a dict of them by axis. By default the data decide.
      yscale: the same for the y axes; a dict has them by metric.
      name: the labels of values, options, folders, metrics and axes: `{"gossip": "Ours"}`.
      math: whether `$...$` in such a label is a formula, in figures and in LaTeX tables.
      width: the width of a figure in inches. The default is 3.25 for one plot in a row, and otherwise 6.75.
      to: files for the figure (.pdf, .svg, .png) or the table (.tex, .csv, .md).
      output: a file for the plot of all metrics.
      workdir: the folder for report.html, report.csv, report.md and, without `to` and `output`,
        comparison.png.
      log: called with each message for the user. By default they are printed.
      verbose: False shows no messages. `notes` of the result has those about the runs in any case.

    Returns:
      A `Comparison`. Its `table` is a pandas frame with a row for each setting, best first; `results` and
      `history` are the frames of `jd.load_results` and `jd.load_history`. `figure` is a Matplotlib figure of
      the chosen metrics, and `figures` a dict with one for each metric. `save(file)` writes the figure or the
      table. Only the frames need the extra `pandas`.

    Raises:
      Refused: a folder holds no run, or an option does not fit the runs. No report was written.
      KeyboardInterrupt: Ctrl-C has stopped the training of a config. The same call resumes it.

    Example:
      >>> import tempfile, jaxdist as jd, optax
      >>> def experiment(*, learning_rate=0.1, seed=0):
      ...     return jd.Experiment(
      ...         algorithm=jd.all_reduce(optax.sgd(learning_rate)),
      ...         task=jd.tasks.digits(2, batch_size=4, seed=seed), steps=2, workers=2, seed=seed,
      ...     )
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     tried = jd.sweep(experiment, folder, values={"learning_rate": [0.1, 0.2]}, verbose=False)
      ...     comparison = jd.compare(tried, metric="test/accuracy", against="learning_rate")
      >>> sorted(comparison.table["learning_rate"]), comparison.figure.axes[0].get_xlabel()
      ([0.1, 0.2], 'learning rate')
    """
    log = log_of(log, verbose=verbose)
    if not coordinator.is_first():
        log = log_nothing
    named = run_reading.list_paths(runs)
    if not named:
        raise Refused('jd.compare was given no run: write jd.compare("runs/a", "runs/b")')
    request = Request(
        target=_check_type("target", target, str | None, '"test/accuracy=0.95"'),
        network=_check_type("network", network, str | None, '"ethernet_1g"'),
        step_seconds=_check_type("step_seconds", step_seconds, numbers.Real, "0.01"),
        output=None if output is None else _make_local_path("output", output),
        to=[_make_local_path("to", file) for file in _list_values(to)],
        metric=[*map(str, _list_values(metric))],
        against=[*map(str, _list_values(against))],
        name=_list_settings(name, str),
        width=_check_type("width", width, numbers.Real | None, "5.5"),
        panels=[*map(str, _list_values(panels))],
        xlim=_list_settings(xlim, _format_limits),
        ylim=_list_settings(ylim, _format_limits),
        xscale=_list_settings(xscale, str),
        yscale=_list_settings(yscale, str),
        math=_check_type("math", math, bool, "True"),
    )
    folder = None if workdir is None else _make_local_path("workdir", workdir)

    def note(message: str) -> None:
        log(terminal.printable(as_keywords(message)))

    with naming_keywords():
        check_request(request)
    folders = find_folders(named, folder or Path())
    if not train_configs(folders, log):
        log("stopped before all configs are trained: the same call continues")
        raise KeyboardInterrupt
    with naming_keywords():
        compared = compare_folders(folders, named, request, note)
        written = write_files(compared, folder, note) if coordinator.is_first() else []
    for message in compared.notes:
        note(message)
    if written:
        log(f"written: {', '.join(map(str, written))}")
    return compared


def find_folders(named: Sequence[Path], workdir: Path) -> dict[Path, Path | None]:
    """Expands the arguments to run folders, each mapped to the config to train there, or to None.

    Args:
      named: folders of runs or of sweeps, and configs.
      workdir: configs are trained in its folder `runs`.
    """
    configs: dict[Path, Path | None] = {}
    for path in named:
        if path.suffix == ".py" and path.is_file():
            folder = workdir / "runs" / path.stem
            if configs.get(folder) not in (None, path):
                raise Refused(
                    f"{configs[folder]} and {path} would both be trained in {folder}: rename one of them"
                )
            configs[folder] = path
        else:
            for folder in run_reading.expand_folders([path]):
                configs.setdefault(folder)
    return {folder: configs[folder] for folder in distinct(configs)}


def train_configs(folders: Mapping[Path, Path | None], log: Log) -> bool:
    """Trains the configs of `find_folders` that are not trained yet; returns False after Ctrl-C."""
    if not any(folders.values()):
        return True
    from jaxdist.run.sweeps import sweep  # A comparison of folders need not wait for its imports.

    for folder, config in folders.items():
        if config is None:
            read_record(folder)  # A mistyped folder is rejected before the training.
    for folder, config in folders.items():
        member = sweep.Member(folder.name, folder.name, ())
        if config and not sweep.run_all(str(config), (), folder.parent, [member], log=log):
            return False
    return True


def compare_folders(
    folders: Iterable[Path], named: Sequence[Path], request: Request, log: Log
) -> Comparison:
    """Reads and compares the runs in some folders; for `named` and `log` see `read_runs`."""
    runs = run_reading.read_runs(folders, named, log=log, target=request.goal, link=request.link)
    return compare_runs(runs, request)


def _check_type(name: str, value: Any, expected: Any, example: str) -> Any:
    if not isinstance(value, expected):
        raise Refused(f"{name}={value!r:.80} has the wrong type; write {name}={example}")
    return value


def _make_local_path(name: str, path: Any) -> Path:
    if not isinstance(path, str | os.PathLike) or "://" in str(path):
        raise Refused(f"{name}={path!r:.80}: expected a local path")
    return home.expand_home(os.fspath(path))


def _list_values(values: Any) -> list[Any]:
    if values is None:
        return []
    is_single = isinstance(values, str) or not isinstance(values, Iterable)
    return [values] if is_single else list(values)


def _list_settings(settings: Any, format_value: Callable[[Any], str]) -> list[str]:
    """Spells a value, or a dict of them, as on the command line."""
    if isinstance(settings, Mapping):
        return [f"{name}={format_value(value)}" for name, value in settings.items()]
    return [] if settings is None else [format_value(settings)]


def _format_limits(limits: Any) -> str:
    return ",".join("" if end is None else str(end) for end in _list_values(limits))
