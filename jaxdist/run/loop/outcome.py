"""The end of a run: draws its metrics, saves samples, and returns the last evaluation."""

import contextlib
import warnings
from collections import deque
from pathlib import Path
from typing import Any, NamedTuple

import jax

from jaxdist.errors import Refused
from jaxdist.execution.nnx_modules import Structure, of_model, structure_of
from jaxdist.processes.global_arrays import whole_array
from jaxdist.run.evaluation_checks import directions
from jaxdist.run.exported_model import load_model
from jaxdist.run.loop import samples
from jaxdist.run.loop.preparing import Say, Start
from jaxdist.run.reports.quality_section import QUALITY
from jaxdist.run.reports.sample import read_sample
from jaxdist.storage import paths
from jaxdist.storage.metric_lines import may_be_evaluated, stream_metrics
from jaxdist.supervise.terminal import printable

PLOT = "run.png"  # in the run's folder


class Outcome(NamedTuple):
    """The result of a run. A notebook shows it as the plot in the run's folder.

    Attributes:
      step: the last step, which is saved.
      finished: whether the run is complete.
      last: the newest line of the metrics with an evaluation; empty if there is none.
      folder: the run's folder; None: there is no plot.
      module: how a module of Flax NNX is built from its parameters; None: the model is none.
    """

    step: int
    finished: bool
    last: dict[str, Any]
    folder: Path | None = None
    module: Structure | None = None

    @property
    def params(self) -> Any:
        """The trained parameters, or module, read from the run's folder in any process; see `jd.load_model`.

        Warns if the run was stopped before its end.
        """
        if self.folder is None:
            raise Refused("the run has no folder from which its parameters could be read")
        if not self.finished:
            warnings.warn(
                f"the run in {self.folder} was stopped after step {self.step}: its parameters are not those "
                "of its end; resume it by the same call of jd.train",
                stacklevel=2,
            )
        params = load_model(self.folder, step=self.step).params
        return params if self.module is None else self.module.module_of(params)

    def _repr_png_(self) -> bytes | None:
        """The picture that notebooks show; they show the text if it is None."""
        if self.folder:
            with contextlib.suppress(OSError):
                return paths.read(self.folder / PLOT)
        return None


def finish_run(
    start: Start, state: Any, step: int, *, finished: bool, say: Say, draw: bool = True
) -> Outcome:
    """Draws the metrics of a run that ends or stops, and saves samples if it is finished.

    Args:
      start: of the run.
      state: the last state.
      step: the last step.
      finished: whether the run is complete.
      say: called with each line for the user.
      draw: whether to draw the metrics.
    """
    config, folder = start.config, start.folder
    experiment, first = config.experiment, jax.process_index() == 0
    if draw and first and (lines := read_sample(folder)):
        # Imports matplotlib, which a restart need not wait for.
        from jaxdist.run.reports import plots

        better = directions(experiment.task.evaluations)
        try:
            plots.draw_run(lines, folder / PLOT, title=(config.path or folder).name, better=better)
        except OSError as error:  # not a reason to fail the run
            say(f"{PLOT} was not drawn: {error}")
    if finished and experiment.task.samples is not None:
        # In every process, because the readout may be sharded over the devices of all.
        made = of_model(experiment.task.samples)(
            start.trainer.readout(state), jax.random.key(experiment.seed)
        )
        if first:
            try:
                samples.write_samples(made, folder / "samples")
            except (Refused, OSError) as error:  # the run is complete, and stays so
                say(f"the samples were not saved: {error}")
    if finished and draw and experiment.task.report is not None:
        _report(start, state, say)
    evaluated = deque(stream_metrics(folder, wanted=may_be_evaluated), maxlen=1)
    last = evaluated.pop() if evaluated else {}
    module = structure_of(jax.eval_shape(start.trainer.programs.readout, state))
    return Outcome(step, finished, last, folder, module)


def _report(start: Start, state: Any, say: Say) -> None:
    """Says and saves what the task says of the trained model; all processes gather it."""
    task, trainer = start.config.experiment.task, start.trainer
    assert task.report is not None
    read = trainer.evaluated_at if task.personal else trainer.readout
    params = jax.tree.map(whole_array, read(state))

    def params_of(worker: int) -> Any:
        if not 0 <= (row := worker - trainer.spec.first) < trainer.workers:
            return None
        return jax.tree.map(lambda x: x[row], params) if task.personal else params

    if jax.process_index() == 0 and (made := task.report(params_of)):
        for line in made["text"].splitlines():
            say(printable(line))
        try:
            samples.write_samples(made, start.folder / QUALITY)
        except (Refused, OSError) as error:  # the run is complete, and stays so
            say(f"{QUALITY} was not saved: {error}")
