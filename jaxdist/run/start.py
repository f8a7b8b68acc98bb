"""The training of another program, which a run continues."""

from typing import Any, NamedTuple

import jax

from jaxdist.algorithms.base import State
from jaxdist.execution.trainer import Trainer
from jaxdist.type_aliases import PyTree


class Start(NamedTuple):
    """A training that a run continues: `jd.Experiment(start=jd.Start(params, opt_state, step))`.

    The attributes are the arguments of `Trainer.init`. The run saves them as its first checkpoint, and a
    resume does not apply them again. The experiment keeps these arrays, so give large ones as NumPy arrays.

    Attributes:
      params: the model, which replaces that of `Task.init`.
      opt_state: the state of the algorithm's inner optimizer, or an `nnx.Optimizer`. None means a new one.
      step: the number of steps taken so far, which `Experiment.steps` includes. The first batch is
        `stream.batch(step)`. None means that of an `nnx.Optimizer`, or else 0.
      ema: the average of the weights, for `jd.averaged`. None begins it at `params`.
    """

    params: Any
    opt_state: PyTree = None
    step: int | jax.Array | None = None
    ema: PyTree = None

    def get_params(self, key: jax.Array) -> Any:
        """Stands in for `Task.init`."""
        return self.params


def make_first_state(trainer: Trainer, initial: Any, start: Start | None) -> State:
    """The state from which a run takes its first step, for the result of `Task.init` or its function."""
    if start is None:
        return trainer.init(initial, share_frozen=True)
    return trainer.init(
        initial, share_frozen=True, opt_state=start.opt_state, step=start.step, ema=start.ema
    )
