"""`jd.unpack`: reads from a run what a training without jaxdist continues from."""

import os
from typing import Literal

from jaxdist.errors import Refused
from jaxdist.execution.optimizer_transfer import Unpacked, describe_form
from jaxdist.run.experiment import Experiment, fit_to_devices, initializer, trainer_of
from jaxdist.run.record import run_folder
from jaxdist.run.replay import read_experiment
from jaxdist.run.restore import role_migration
from jaxdist.run.state.best_checkpoint import resolve_step
from jaxdist.storage import paths
from jaxdist.type_aliases import PyTree
from jaxdist.utils.any_mesh import under_any_mesh
from jaxdist.utils.arguments import log_nothing


@under_any_mesh
def unpack(
    folder: str | os.PathLike[str],
    *,
    experiment: Experiment | None = None,
    step: int | Literal["best"] | None = None,
    like: PyTree = None,
    config: str | None = None,
) -> Unpacked:
    """The parameters, the optimizer's state and the step of a run's checkpoint, as from `Trainer.unpack`.

    The parameters are those that are trained. Their EMA is the run's model, `jd.load_model(folder).params`.

    Args:
      folder: the run's folder.
      experiment: the experiment of a run of `jd.train`. None reads the config of a run of `jaxdist train`.
      step: the step of the checkpoint. None means the newest.
      like: an optimizer state, whose containers and dtypes the result gets. None means that of
        `Experiment.start`, or else the algorithm's own.
      config: the run's config file, if it has moved, or if somebody else has trained the run.

    Raises:
      Refused: the folder has no checkpoint of this experiment, or it belongs to a site of `jd.Joint`.

    Example:
      >>> import tempfile, jaxdist as jd, optax
      >>> algorithm = jd.all_reduce(optax.adam(0.01))
      >>> experiment = jd.Experiment(algorithm=algorithm, task=jd.tasks.digits(), steps=2)
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     _ = jd.train(experiment, folder, verbose=False)
      ...     params, opt_state, step = jd.unpack(folder, experiment=experiment)
      >>> step, int(opt_state[0].count)
      (2, 2)
    """
    root = paths.folder(folder)
    record = run_folder.read_record(root, near=config)
    experiment = read_experiment(root, record, experiment, config, log_nothing, caller="jd.unpack")
    if experiment.joint is not None:
        raise Refused(
            f"{root} is a site, whose optimizer has seen only its own data; write "
            f"jd.load_model({str(root)!r}) for the model of all sites"
        )

    experiment = fit_to_devices(experiment)
    trainer = trainer_of(experiment)
    shapes = trainer.abstract_state(initializer(experiment))
    restored = role_migration.read(root, trainer, shapes, step=resolve_step(root, step))
    if restored is None:
        raise Refused(f"{root} has no checkpoint; train it first")
    if like is None and experiment.start is not None:
        like = describe_form(experiment.start.opt_state)
    return trainer.unpack(restored.state, like=like)
