"""Runs an algorithm on a small problem, on several device layouts, and checks its invariants."""

import tempfile
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh

from jaxdist import worker
from jaxdist.algorithms.base import Algorithm, State
from jaxdist.checkpoint import checkpoint
from jaxdist.errors import Refused
from jaxdist.execution.execute import execute
from jaxdist.execution.trainer import Trainer
from jaxdist.processes import coordinator
from jaxdist.processes.global_arrays import host_device, on_host
from jaxdist.testing import laws
from jaxdist.testing.report import Held, LawBroken, Report
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.any_mesh import under_any_mesh
from jaxdist.utils.arguments import check_period

ACCEPTED, FINITE = "accepted by jd.execute", "numbers stay finite"


class Run(NamedTuple):
    """The trajectory of a run: one row before every step, and one after the last.

    Attributes:
      points: the parameters at which each worker takes its gradient, `[steps + 1, workers, numbers]`.
      readouts: `[steps + 1, numbers]`.
    """

    points: np.ndarray
    readouts: np.ndarray


@under_any_mesh
@coordinator.alone()
def check(
    algorithm: Algorithm, *, workers: int = 8, params: Params | None = None, steps: int = 12
) -> Report:
    """Checks that an algorithm has the invariants that all algorithms of this package have.

    Every worker minimizes its own noisy convex quadratic with a curvature of at most 1, so learning rates
    below 1 are safe. The checks run in this order, and `Report.laws` has their results:

    - `jd.execute` accepts the algorithm.
    - All numbers stay finite.
    - The state keeps its shapes and dtypes.
    - All steps use one compiled program.
    - The result does not depend on how many workers share a device.
    - Changing the data of any worker changes the readout, and the parameters of another worker.
    - The declared bytes are those of the lowered program.
    - Training from a restored checkpoint is bitwise identical.

    Args:
      algorithm: the algorithm, for this number of workers.
      workers: the number of workers, at least 2. Each needs a device of this process; simulated CPU devices
        are preferred to accelerators. Several processes each run the whole check by themselves, and restore
        the state from a copy on the host in place of a checkpoint.
      params: the initial parameters, any pytree of floats. None means a matrix and a vector.
      steps: the steps of each run. Use more than the period of the algorithm: within these steps every worker
        has to take part, and to influence another one.

    Returns:
      A `Report`; print it.

    Raises:
      LawBroken: an AssertionError whose message begins with the name of the failed check, which is also in
        `law`.
      Refused: there are fewer devices than workers, or `workers` or `steps` is not an integer of at least 2.

    Example:
      >>> import optax, jaxdist as jd
      >>> report = jd.testing.check(jd.gossip(optax.sgd(0.1), jd.topology.ring(8)))
      >>> [held.measured for held in report.laws if held.law == "declared bytes"]
      ['72 a step, as in the program']
    """
    workers = check_period("workers", workers, least=2)
    steps = check_period("steps", steps, least=2)
    available = _choose_devices(workers)
    start = _start() if params is None else params
    dtype = jnp.result_type(float)
    tolerance = 1e-9 if dtype == np.float64 else 1e-4
    batches = _batches(workers, steps, sum(x.size for x in jax.tree.leaves(start)), dtype)
    layouts = next((d for d in range(2, workers) if workers % d == 0), 1), workers
    try:
        trainers = {count: _trainer(algorithm, workers, available[:count]) for count in layouts}
        state = trainers[workers].init(start)
        trainers[workers].step(state, batches[0])
    except Refused as error:
        raise LawBroken(ACCEPTED, str(error)) from error
    held = [Held(ACCEPTED, f"for {workers} workers")]
    alone = trainers[workers]
    runs = {devices: follow(trainer, start, batches) for devices, trainer in trainers.items()}
    held.append(_finite(algorithm, runs[workers]))
    state = alone.init(start)
    before = laws.types_of(state)
    for batch in batches[: steps // 2]:
        state, _ = alone.step(state, batch)
    held.append(laws.stable_state(before, state))
    held.append(laws.one_compile(alone, steps=steps))
    answers = {devices: _trajectory(run) for devices, run in runs.items()}
    size = max(1, np.abs(answers[workers]).max())
    held.append(laws.same_on_any_layout(answers, tolerance=tolerance * size))
    others = [follow(alone, start, _changed(batches, j), all_steps=False) for j in range(workers)]
    points, readouts = runs[workers].points[-1], runs[workers].readouts[-1]
    moved = np.stack([run.readouts[-1] for run in others])
    held.append(laws.every_gradient_counts(readouts, moved, tolerance=tolerance))
    moved = np.stack([run.points[-1] for run in others])
    held.append(laws.workers_communicate(points, moved, tolerance=tolerance))
    held.append(laws.declared_bytes(alone, start, batches[0], steps=max(24, steps)))
    rest = batches[steps // 2 :]
    held.append(laws.resumes_identically(alone, state, rest, through=_through_a_checkpoint))
    return Report(algorithm.name, workers, tuple(held))


def _choose_devices(workers: int) -> list[Any]:
    """A device of this process for each worker. CPUs come first, because accelerators round more coarsely."""
    cpus = jax.local_devices(backend=host_device().platform)
    devices = cpus if len(cpus) >= workers else jax.local_devices()
    if len(devices) < workers:
        raise Refused(
            f"workers={workers} and there are {len(devices)} devices: expected one for each worker; at "
            f"the start of the program write jax.config.update('jax_num_cpu_devices', {workers})"
        )
    return devices


def _trainer(algorithm: Algorithm, workers: int, devices: list[Any]) -> Trainer:
    mesh = Mesh(np.array(devices), (worker.AXIS,))
    # With metrics="workers" the metrics need no communication, so the program sends only what the algorithm
    # does.
    return execute(algorithm, _loss, workers=workers, mesh=mesh, metrics="workers")


def _start() -> Params:
    return {"matrix": jnp.ones((2, 3)), "vector": jnp.ones(3)}


def _loss(params: Params, batch: PyTree, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
    """The quadratic of this worker: its own curvature matrix and minimizer."""
    center = batch["center"]
    flat = [x.ravel().astype(center.dtype) for x in jax.tree.leaves(params)]
    distance = jnp.concatenate(flat) - center
    return 0.5 * jnp.dot(distance, jnp.dot(batch["curvature"], distance)), {}


def _batches(workers: int, steps: int, size: int, dtype: Any) -> list[PyTree]:
    """Batches that differ by worker: curvatures from 0.5 to 1 in random directions, noisy minimizers."""
    draw = np.random.default_rng(0)
    directions = np.linalg.qr(draw.normal(size=(workers, size, size)))[0]
    curvature = (directions * np.linspace(0.5, 1, size)) @ directions.swapaxes(1, 2)
    center = draw.normal(size=(workers, size))
    noisy = [center + 0.3 * draw.normal(size=center.shape) for _ in range(steps)]
    return [{"curvature": curvature.astype(dtype), "center": x.astype(dtype)} for x in noisy]


def _changed(batches: list[PyTree], j: int) -> list[PyTree]:
    """The batches with the minimizers of worker j moved so far that even a majority vote changes."""
    far = np.zeros_like(batches[0]["center"])
    far[j] = 10 * (-1) ** np.arange(far.shape[1])
    return [{**batch, "center": batch["center"] + far} for batch in batches]


def follow(
    trainer: Trainer, params: Params, batches: list[PyTree], *, all_steps: bool = True
) -> Run:
    """Runs the steps, and records the trajectory; with `all_steps=False` only its last row."""
    state = trainer.init(params)
    points, readouts = [], []
    for batch in [*batches, None]:
        if all_steps or batch is None:
            points.append(_flat(trainer.gradient_at(state), leading=1))
            readouts.append(_flat(trainer.readout(state), leading=0))
        if batch is not None:
            state, _ = trainer.step(state, batch)
    return Run(np.stack(points), np.stack(readouts))


def _flat(tree: PyTree, *, leading: int) -> np.ndarray:
    rows = [np.asarray(x).astype(np.float64) for x in jax.tree.leaves(tree)]
    return np.concatenate([x.reshape(*x.shape[:leading], -1) for x in rows], -1)


def _trajectory(run: Run) -> np.ndarray:
    """Points and readouts of a run, one row for each step."""
    steps = len(run.points)
    return np.concatenate([run.points.reshape(steps, -1), run.readouts], -1)


def _finite(algorithm: Algorithm, run: Run) -> Held:
    numbers = _trajectory(run)
    if not np.isfinite(numbers).all():
        step = int(np.argmin(np.isfinite(numbers).all(1)))
        raise LawBroken(
            FINITE,
            f"after {step} steps a parameter of {algorithm.name} is NaN or infinite; expected finite numbers "
            "on quadratics of curvature 1 at most: check it with a smaller learning rate, optax.sgd(0.1)",
        )
    return Held(FINITE, f"up to {np.abs(numbers).max():.2g} in {len(numbers) - 1} steps")


def _through_a_checkpoint(state: State) -> State:
    if jax.process_count() > 1:  # Orbax then saves only arrays that span all processes.
        return jax.tree.map(lambda x: jax.device_put(on_host(x), x.sharding), state)
    with tempfile.TemporaryDirectory() as folder:
        checkpoint.save(folder, int(state.step), state)
        restored = checkpoint.restore(folder, state)
    assert restored is not None, "the checkpoint was just saved"
    return restored.state
