"""`jd.predict_scaling`: predicts step times of an experiment and of common algorithms on other hardware."""

import io
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import optax

from jaxdist.execution.loss.model_calls import make_trained_loss
from jaxdist.execution.sharding.worker_axes import WorkerAxes
from jaxdist.plan import costs, predict
from jaxdist.plan.chips import Chip
from jaxdist.run.experiment import Experiment, axes_of, model_shapes
from jaxdist.run.repeated_workers import make_scalable
from jaxdist.utils.any_mesh import under_any_mesh


class Scaling(NamedTuple):
    """Predicted step times. `print` shows a table; a notebook shows a plot of the efficiencies.

    Attributes:
      rows: a prediction for each algorithm and number of workers.
      missing: the reasons for rows that are missing.
      target: the chip and the shape of a slice.
      chip: the kind of chip.
      parameters: the number of parameters.
      flops: floating-point operations of one worker's gradient.
      utilisation: the assumed fraction of the chip's peak FLOP rate.
      gradient_bytes: the memory for one worker's gradient, in addition to its arguments.
    """

    rows: tuple[predict.Row, ...]
    missing: tuple[str, ...]
    target: str
    chip: Chip
    parameters: int
    flops: int
    utilisation: float
    gradient_bytes: int = 0

    def __str__(self) -> str:
        return "\n".join([predict.table(self.rows), *self.missing])

    def _repr_png_(self) -> bytes:
        """The plot that notebooks show."""
        from jaxdist.plan.plot import draw_plan  # imports matplotlib when it draws

        picture = io.BytesIO()
        draw_plan(self.rows, picture, title=self.target)
        return picture.getvalue()


@under_any_mesh
def predict_scaling(
    experiment: Callable[..., Experiment],
    target: str = "v5e:16x16",
    *,
    workers: Sequence[int] = (64, 256, 1024, 4096),
    chips_per_worker: int = 1,
    utilisation: float = predict.UTILISATION,
) -> Scaling:
    """Predicts the step times of an experiment and of common algorithms on hardware that you do not have.

    This is a model, not a measurement; see docs/reference/plan_reference.md. Nothing is compiled.

    Args:
      experiment: `experiment(workers=...)` -> an Experiment with this number of workers; `experiment()` ->
        one whose parameters and batches count. A function whose experiment has global batches needs no
        `workers`: each worker then gets the batch of one of its own, or else the whole batch.
      target: a chip and the shape of a whole slice: `v5e:16x16`, `v5p:16x20x28`, `h100:8` (one host).
      workers: numbers of workers, with a prediction for each.
      chips_per_worker: chips per worker.
      utilisation: the assumed fraction of the chip's peak FLOP rate.

    Raises:
      Refused: the target is unknown, or the workers do not fill slices evenly.

    Example:
      >>> import jaxdist as jd, optax
      >>> def experiment(*, workers=2):
      ...     return jd.Experiment(
      ...         algorithm=jd.gossip(optax.sgd(0.1), jd.topology.ring(workers)),
      ...         task=jd.tasks.digits(workers, batch_size=4), steps=2, workers=workers,
      ...     )
      >>> scaling = jd.predict_scaling(experiment, workers=[64])
      >>> [row.method for row in scaling.rows][-1], scaling.missing
      ('this config', ())
    """
    layouts = {count: costs.lay_out(target, count, chips=chips_per_worker) for count in workers}
    experiment = make_scalable(experiment)
    made = experiment()
    everything = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), model_shapes(made))
    axes = WorkerAxes(axes_of(made).names)
    examples = jax.tree.map(lambda x: x[0], made.task.stream.batch(0))
    loss_fn, params, given = make_trained_loss(made.task.loss_fn, everything, examples, axes)
    cost = predict.gradient_cost(loss_fn, params, given, axes.names)
    rows, missing = [], []
    for count, layout in layouts.items():
        methods = {
            name: (method(count, optax.sgd(0.1)), False) for name, method in predict.METHODS.items()
        }
        try:
            scaled = experiment(workers=count)
            methods["this config"] = scaled.algorithm, scaled.execution.overlap
        except ValueError as error:
            missing.append(f"this config with {count} workers: {error}")
        for name, (method, overlap) in methods.items():
            try:
                prediction = predict.predict(
                    method,
                    params,
                    layout,
                    flops=cost.flops,
                    utilisation=utilisation,
                    overlap=overlap,
                    operations=cost.operations,
                )
            except ValueError as error:
                missing.append(f"{name}: {error}")
                continue
            rows.append(predict.Row(name, count, prediction))
    return Scaling(
        tuple(sorted(rows, key=lambda row: row.workers)),
        tuple(dict.fromkeys(missing)),
        target,
        next(iter(layouts.values())).chip,
        sum(x.size for x in jax.tree.leaves(params)),
        cost.flops,
        utilisation,
        cost.bytes,
    )
