"""`jd.sweep`: trains an experiment of a script or a notebook with several values and seeds."""

import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from jaxdist.errors import Refused
from jaxdist.processes import coordinator, signals
from jaxdist.processes.first_process import warn_in_first_process
from jaxdist.run.config import operational
from jaxdist.run.config.config_file import Config
from jaxdist.run.config.stored_choices import apply_choices, read_choices
from jaxdist.run.experiment import Experiment
from jaxdist.run.identity.options import as_config
from jaxdist.run.mesh_layout import lay_out, read_workers
from jaxdist.run.record.as_json import as_json
from jaxdist.run.reports import frames, paper
from jaxdist.run.sweeps import results_table
from jaxdist.run.sweeps import sweep as of_configs
from jaxdist.run.sweeps.compare import compare
from jaxdist.run.sweeps.existing_runs import check_folders
from jaxdist.run.sweeps.nested_values import list_defaults, nest_values
from jaxdist.run.sweeps.progress_lines import with_progress
from jaxdist.storage import paths
from jaxdist.type_aliases import SweepResume
from jaxdist.utils import notebooks, result_warnings, terminal
from jaxdist.utils.annotations import read_signature
from jaxdist.utils.any_mesh import under_any_mesh
from jaxdist.utils.arguments import log_of

if TYPE_CHECKING:
    from pandas import DataFrame

NOTHING: Mapping[str, Sequence[Any]] = {}


class Sweep(NamedTuple):
    """The result of a sweep. `print` shows a table; a notebook shows it with a plot of the metrics.

    Attributes:
      folder: has a folder for each run.
      runs: the names of these folders.
      finished: whether all runs ended; False after Ctrl-C. The same call continues the sweep.
      table: the mean of each metric over the seeds, with its standard deviation, and the best one marked.
    """

    folder: Path
    runs: tuple[str, ...]
    finished: bool
    table: str

    def __str__(self) -> str:
        return self.table

    @property
    def results(self) -> "DataFrame":
        """A pandas frame with a row for each run: its options, its seed and its last metrics."""
        return frames.load_results(self)

    @property
    def history(self) -> "DataFrame":
        """A pandas frame with a row for each step of each run; see `jd.load_history`."""
        return frames.load_history(self)

    @property
    def summary(self) -> "DataFrame":
        """A pandas frame with the mean and the deviation over the seeds of each setting, best first."""
        return compare(self, verbose=False).table

    def _repr_png_(self) -> bytes | None:
        """The plot of all metrics; None if no run has recorded any."""
        overview = self._design_overview()
        return overview and paper.content(overview, ".png")

    def _ipython_display_(self) -> None:
        overview = self._design_overview()
        figures = [paper.draw(overview)] if overview else []
        notebooks.display(notebooks.Preformatted(self.table), *figures)

    def _design_overview(self) -> paper.Paper | None:
        try:
            return compare(self, verbose=False).overview
        except Refused:
            return None


@under_any_mesh
@signals.end_script_if_stopped()
@terminal.outlive_reader()
def sweep(
    experiment: Callable[..., Experiment],
    workdir: str | os.PathLike[str],
    *,
    values: Mapping[str, Sequence[Any]] = NOTHING,
    seeds: int = 0,
    one_by_one: bool = False,
    log: Callable[[str], None] | None = None,
    verbose: bool = True,
    resume: SweepResume = "auto",
    options: Mapping[str, Any] | None = None,
) -> Sweep:
    """Trains an experiment with all combinations of some values, and compares the results.

    This is `jaxdist sweep CONFIG` for a function of a script or notebook. Runs that differ only in numbers,
    such as learning rates and seeds, are trained together in one program. Each run has a folder in `workdir`.
    A run that is finished is not repeated, and a stopped one is resumed.

    Args:
      experiment: `experiment(**keywords)` -> an Experiment.
      workdir: the folder of all runs, created if missing.
      values: the values of each keyword: `{"learning_rate": [0.05, 0.1]}`. The folder of a run is named after
        its values; a lambda or an optax optimizer is represented by a digest of its code and numbers. A name
        such as `"optimizer.momentum"` sets a field of the keyword's default, which is a dataclass, a
        NamedTuple or a dict.
      seeds: the number of seeds for each combination, passed as `seed=0`, `seed=1` and so on. With 0, the
        default seed is used.
      one_by_one: whether to train one run after another, which needs the memory of a single run.
      log: called with each message for the user. By default they are printed.
      verbose: False shows neither messages nor progress. A `jd.ResultWarning` is shown in any case.
      resume: `"overwrite"` trains the runs again whose experiment has changed, and keeps the others.
      options: keywords that are the same for all runs. These and `values` may also have the operational
        options of `jaxdist train`, such as `save_every`, unless `experiment` takes that keyword itself.

    Returns:
      A `Sweep`, which prints as a table. With the extra `pandas`, its `results` are a frame with a row for
      each run, `summary` has one for each setting, and `history` one for each step. `jd.compare` plots it.

    Raises:
      Refused: nothing varies, a value is given twice, `experiment` returns something else, or it computes
        something else than a run in `workdir` has. No run has started.

    Example:
      >>> import tempfile, jaxdist as jd, optax
      >>> def experiment(*, learning_rate=0.1, seed=0):
      ...     return jd.Experiment(
      ...         algorithm=jd.all_reduce(optax.sgd(learning_rate)),
      ...         task=jd.tasks.digits(2, batch_size=4, seed=seed), steps=2, workers=2, seed=seed,
      ...     )
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     tried = jd.sweep(
      ...         experiment, folder, values={"learning_rate": [0.1, 0.2]}, verbose=False
      ...     )
      >>> tried.runs, tried.finished
      (('learning_rate=0.1', 'learning_rate=0.2'), True)
    """
    coordinator.check_connected("jd.sweep")
    log = log_of(log, verbose=verbose)
    folder = paths.folder(workdir)
    varied = of_configs.combinations(values, seeds)
    runs = of_configs.in_folder([member for member, _ in varied], folder)
    configs = [
        _config(experiment, {**(options or {}), **keywords}, folder / run.name)
        for run, (_, keywords) in with_progress(
            [*zip(runs, varied, strict=True)], "making the experiment of each run", log
        )
    ]
    with of_configs.sweep_lock(folder):
        check_folders(configs, [folder / run.name for run in runs], log, resume=resume)
        finished = of_configs.train_all(configs, folder, runs, one_by_one=one_by_one, log=log)
    if not finished:
        message = "stopped before all runs have ended: the same call continues the sweep"
        log(message)
        if not verbose:
            warn_in_first_process(f"{folder} was {message}")
    table = notebooks.Preformatted(results_table.table(runs, folder))
    return Sweep(folder, tuple(run.name for run in runs), finished, table)


def _list_parameters(function: Callable[..., Any], keywords: Mapping[str, Any]) -> list[str]:
    """The names that a function takes. One with `**keywords`, or without a signature, takes all of these."""
    try:
        parameters = read_signature(function).parameters
    except TypeError, ValueError:
        return list(keywords)
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        return [*parameters, *keywords]
    return list(parameters)


def _config(
    experiment: Callable[..., Experiment], keywords: Mapping[str, Any], folder: Path
) -> Config:
    """Builds the experiment with these options, which become part of its record."""
    keywords = nest_values(experiment, keywords)
    parameters = _list_parameters(experiment, keywords)
    own, options = operational.split_keywords(keywords, parameters)
    warnings: list[str] = []
    with result_warnings.report_to(warnings.append):
        result = experiment(**own)
    if not isinstance(result, Experiment):
        raise Refused(
            f"experiment() returned a {type(result).__name__}: expected a jd.Experiment; write def "
            "experiment(*, learning_rate=0.1): return jd.Experiment(...)"
        )
    result = operational.apply_options(result, options, parameters)
    result = apply_choices(result, read_choices(folder))
    config = as_config(lay_out(result, recorded_workers=read_workers(folder)))
    return config._replace(
        keywords={**config.keywords, **as_json(dict(keywords))},
        warnings=tuple(warnings),
        defaults=as_json(list_defaults(experiment, without=keywords)),
    )
