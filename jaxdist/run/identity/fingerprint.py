"""The fingerprint of what a run computes: its step, initial parameters, first batch and evaluations.

It is the same on any number of devices and processes. Making it compiles no step, and loads no batch
that the checks of a task have not loaded.
"""

import contextlib
import dataclasses
import inspect
import warnings
from collections import Counter
from collections.abc import Iterable, Mapping
from functools import partial, reduce
from typing import Any

import jax
import numpy as np
from jax import lax
from jax.sharding import Mesh

from jaxdist.adapter.split_model import split
from jaxdist.algorithms.optax_tools.hyperparameters import compute_initial_values
from jaxdist.data import ProcessLocal, Stream
from jaxdist.execution import program
from jaxdist.execution.execute import make_local_loss
from jaxdist.execution.loss import worker_traces
from jaxdist.execution.loss.mixed_precision import resolve_precision
from jaxdist.execution.loss.model_calls import UPDATED
from jaxdist.execution.sharding import state_sharding
from jaxdist.execution.sharding.sharded_init import TracedParams
from jaxdist.execution.trainer import Trainer
from jaxdist.jaxprs import ClosedJaxpr, digests
from jaxdist.jaxprs.digests import collect_versions
from jaxdist.jaxprs.questions import Answer, draws_numbers, has_custom_derivative
from jaxdist.jaxprs.table import get_primitive_name
from jaxdist.jaxprs.traversal import walk_equations
from jaxdist.run.checks.task import Checked
from jaxdist.run.config.config_file import Config
from jaxdist.run.early_stopping import get_settings
from jaxdist.run.experiment import Experiment, trainer_of
from jaxdist.run.identity.changed_step import describe_step
from jaxdist.run.identity.sketches import SKETCHES, sketch_tree
from jaxdist.run.record.as_json import as_json
from jaxdist.storage import file_versions
from jaxdist.tasks import evaluation as evaluations_of
from jaxdist.utils import compat
from jaxdist.utils.keys import is_key
from jaxdist.utils.policies import policy_of
from jaxdist.utils.result_warnings import ignore_warnings
from jaxdist.worker.layout import EXAMPLES

Fingerprint = dict[str, Any]

UNTRACED = "untraced"  # The field that says why there is no digest of the step.
HYPERPARAMETERS = "hyperparameters"  # The field with those of `optax.inject_hyperparams`.
BATCH_SIZE, ALL_EXAMPLES = "examples_per_batch", "all_examples"
# The digest of the step, if its loss reported nothing else.
WITHOUT_METRICS = "step_without_metrics"
# Whether a GPT or a Llama recomputes its cheap operations. In a run without this field, it may not have.
DEFAULT_REMAT = "default_remat"
# Whether the loss names arrays for `jax.checkpoint`, which the models of release 0.5.0 did not.
NAMED_ARRAYS = "named_arrays"
EVALUATION_ROWS = "evaluation_rows"  # The size of the first batch of each evaluation.
# It stands for the checksum of examples that are too large to be read whole.
SAMPLED_ONLY = "sampled"
EARLY_STOPPING = "early_stopping"  # Its metric, its patience and its `min_delta`.
FILES = "files"  # The identity of the files that a stream reads from a bucket, or shard by shard.
BATCH_PARTS = {"batch", "batch_of_worker_0"}
DATA_PARTS = {*BATCH_PARTS, "examples", "evaluation_data"}
MOST_NUMBERS, MOST_SHARDS = 200, 4096
SAMPLED = 256  # elements sampled from each parameter, and indices from each shard


def of(config: Config, checked: Checked) -> Fingerprint:
    """The fingerprint of an experiment, as JSON; `checked` is the result of `check_start`."""
    experiment = config.experiment
    has_all = checked.has_all
    stream = experiment.task.stream
    made: Fingerprint = {
        "versions": collect_versions(),
        "chip": jax.local_devices()[0].device_kind,
        "parameters": _of_parameters(experiment, checked.initial),
        "stream": digests.digest_function(stream.batch) if _is_users(stream) else "",
        "stop": digests.digest_function(config.stop),
        "evaluations": _evaluations(experiment, checked),
        "evaluation_settings": digests.digest_texts(
            _list_settings(x.compute) for _, x in sorted(experiment.task.evaluations.items())
        ),
    }
    arrays = {}
    if isinstance(stream, Stream):
        # One digest for all shards, of which there may be millions.
        sizes = np.array([*map(len, stream.shards)])
        shards = np.concatenate([shard[:SAMPLED] for shard in stream.shards[:MOST_SHARDS]])
        made["stream"] += digests.digest_function(stream.visit)
        arrays["examples"] = [stream.examples, sizes, shards]
        made |= _of_large_arrays(ALL_EXAMPLES, stream.examples)
    if experiment.task.data_digest:
        made["data"] = experiment.task.data_digest()
    if files := identify_files(stream):
        made[FILES] = files
    # A process may read the rows of its own workers only. What it has not read is not compared.
    if has_all:
        arrays["batch"] = checked.loaded
    if has_all or (checked.has_first and not isinstance(stream, ProcessLocal)):
        arrays["batch_of_worker_0"] = jax.tree.map(_first_row, checked.loaded)
    if has_all or not any(x.per_worker for x in experiment.task.evaluations.values()):
        evaluations = experiment.task.evaluations
        data = {
            n: (x.batch, list_examples(evaluations[n].batches))
            for n, x in checked.evaluations.items()
        }
        arrays["evaluation_data"] = data
        made |= _of_large_arrays("all_evaluation_data", [x for _, x in data.values()])
        made[EVALUATION_ROWS] = [
            [list(np.shape(x)[:2]) for x in jax.tree.leaves(batch)[:1]]
            for batch, _ in data.values()
        ]
        made["evaluation_sizes"] = {name: _list_sizes(x.batches) for name, x in evaluations.items()}
    made |= {name: _of_tree(tree) for name, tree in arrays.items()}
    # Unlike a digest, a sketch is a statistic of the data.
    if experiment.privacy is None and experiment.joint is None:
        made[SKETCHES] = {name: sketch_tree(tree) for name, tree in arrays.items()}
    early_stopping = get_settings(config.stop)
    if early_stopping is not None and experiment.joint is None:
        made[EARLY_STOPPING] = as_json(early_stopping[:3])
    made[BATCH_SIZE] = count_examples(checked.batch)
    synchronization = experiment.algorithm.synchronization
    if synchronization is not None:
        made["period"] = synchronization.period
    return made | trace_step(experiment, checked)


def identify_files(stream: Any) -> file_versions.Identity:
    """Sums up the versions of the files of a stream; empty if it tells none."""
    versions = getattr(stream, "file_versions", ())
    return file_versions.identify(versions) if versions else {}


def compare_files(old: Mapping[str, Any], files: file_versions.Identity) -> str:
    """See `file_versions.compare`. Files are taken to be the same if one side has no versions."""
    return file_versions.compare(old[FILES], files) if FILES in old and files else "same"


def count_examples(batch: Any) -> int | None:
    """The number of examples of one worker in a batch; None if it has no such axis."""
    return next((x.shape[1] for x in jax.tree.leaves(batch) if x.ndim > 1), None)


def _of_large_arrays(name: str, tree: Any) -> Fingerprint:
    """The checksum of the arrays of which `_of_tree` reads only a sample; empty if there are none."""
    arrays = [x for x in jax.tree.leaves(tree) if x.nbytes > digests.WHOLE_BYTES]
    return {name: digests.checksum_arrays(arrays) or SAMPLED_ONLY} if arrays else {}


def trace_step(experiment: Experiment, checked: Checked) -> Fingerprint:
    """The parts of a fingerprint that describe the step, the initial state and the readout."""
    constants = Counter[float | str]()
    try:
        with contextlib.chdir("."):
            checked = _use_plain_precision(experiment, checked)
            # A site may seed the noise of its optimizer with a new secret at each start.
            parts = _of_step(checked, constants, compares_keys=experiment.joint is None)
    except Exception as error:  # If the real step fails too, the run's own checks explain it.
        parts = {UNTRACED: f"{type(error).__name__}: {error}".splitlines()[0][:200]}
    numbers = sorted(x for x in constants if isinstance(x, float))[:MOST_NUMBERS]
    uses = [constants[number] for number in numbers]
    every = digests.digest_texts(sorted(map(str, constants)))
    return {**parts, "numbers": numbers, "uses": uses, "constants": every}


def _use_plain_precision(experiment: Experiment, checked: Checked) -> Checked:
    """Leaves out the loss scale and the exact targets of a task, which runs of release 0.5.0 did not have.

    The record compares these options as a field.
    """
    precision = checked.trainer.spec.execution.compute_dtype
    plain = resolve_precision(experiment.execution.compute_dtype)._replace(loss_scale=None)
    if precision is None or (
        precision.loss_scale is None and precision.keep_batch == plain.keep_batch
    ):
        return checked
    execution = experiment.execution._replace(compute_dtype=plain)
    with ignore_warnings():
        experiment = dataclasses.replace(experiment, execution=execution)
        return checked._replace(trainer=trainer_of(experiment, mesh=checked.trainer.mesh))


def describe_part(part: str, old: Mapping[str, Any], new: Mapping[str, Any]) -> str:
    """Names a part that differs, with what is known of its old and its new values.

    >>> describe_part("step", {"numbers": [0.1, 1.0]}, {"numbers": [0.001, 1.0]})
    'the training step (0.1 then, 0.001 now)'
    """
    details = ""
    if part == "step":
        details = describe_step(old, new)
    elif part == "data" and compare_files(old, new.get(FILES, {})) == "changed":
        details = "its files have other sizes or checksums"
    elif part == HYPERPARAMETERS:
        values = [
            f"{path.rpartition('/')[2]} was {old[HYPERPARAMETERS][path]:g} and is {value:g}"
            for path, value in find_new_hyperparameters(old, new).items()
            if path in old[HYPERPARAMETERS]
        ]
        details = ", ".join(dict.fromkeys(values))
    label = policy_of("fingerprint", part).label
    return f"{label} ({details})" if details else label


def find_new_hyperparameters(old: Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, float]:
    """The injected hyperparameters of a new fingerprint that differ from those of an old one."""
    old_values = old.get(HYPERPARAMETERS, {})
    new_values = new.get(HYPERPARAMETERS, {})
    return {path: value for path, value in new_values.items() if old_values.get(path) != value}


def _of_step(
    checked: Checked, constants: Counter[float | str], *, compares_keys: bool
) -> Fingerprint:
    """Computes the digests of the step and the readout.

    The run's own trace of the loss is reused, unless its examples are spread.
    """
    trainer = checked.trainer
    rows = worker_traces.without_axes(checked.batch, 1)
    mesh = _make_mesh_without_spreading(trainer)
    spec = trainer.spec._replace(axes=trainer.spec.axes.make_reproducible())
    loss = worker_traces.loss_trace(spec, mesh, checked.params, rows)
    programs = [loss.program]
    if has_custom_derivative(loss.program) is Answer.YES:
        programs.append(worker_traces.gradient_trace(spec, mesh, checked.params, rows))
    made: Fingerprint = {}
    trace = partial(_trace_with_stand_in, checked=checked, compares_keys=compares_keys, devices=1)
    try:
        step, others = trace(loss.result)
    except Exception:  # Some operations cannot be mapped over the workers of a device.
        trace = partial(trace, devices=trainer.workers)
        step, others = trace(loss.result)
        made["versions"] = {**collect_versions(), "devices": jax.device_count()}
    operations: set[str] = set()
    parts = [digests.digest_program(x, constants, operations) for x in (*programs, step)]
    result, metric_places = _split_off_metrics(loss.result)
    training_parts = parts
    if metric_places:
        training_parts = [digests.digest_program(x, left_out=metric_places) for x in programs]
        training_parts.append(digests.digest_program(trace(result, only_step=True)[0]))
    return {
        **made,
        **others,
        WITHOUT_METRICS: digests.digest_texts(training_parts),
        "step": digests.digest_texts(parts),
        # Activation checkpointing changes the jaxpr of a gradient, but not the digest of the loss.
        "forward": digests.digest_texts([parts[0], parts[-1]]),
        "operations": sorted(operations),
        "is_random": draws_numbers(loss.program),
        "remat": _describe_remat(loss.program),
        DEFAULT_REMAT: any(map(_is_default_policy, _list_policies(loss.program))),
        NAMED_ARRAYS: "name" in map(get_primitive_name, walk_equations(loss.program)),
    }


def _make_mesh_without_spreading(trainer: Trainer) -> Mesh:
    """The mesh of a trainer without `spread_examples`, so that a run may resume on other devices.

    A loss may choose its tiles and kernels by the share of a device.
    """
    model_axes = trainer.spec.execution.model_axes
    if trainer.mesh.shape.get(EXAMPLES, 1) == dict(model_axes).get(EXAMPLES, 1):
        return trainer.mesh
    with ignore_warnings():
        return state_sharding.default_mesh(trainer.workers, jax.devices(), model_axes=model_axes)


def _split_off_metrics(result: Any) -> tuple[Any, list[int]]:
    """The result of a loss without the metrics in its aux, and their positions among its leaves."""
    value, aux = result
    state_updates = {name: x for name, x in aux.items() if name == UPDATED}
    is_metric = (False, {name: name != UPDATED for name in aux})
    flags = jax.tree.leaves(jax.tree.broadcast(is_metric, (value, dict(aux))))
    return (value, state_updates), [place for place, flag in enumerate(flags) if flag]


def _list_policies(loss: ClosedJaxpr) -> list[Any]:
    return [x.params["policy"] for x in walk_equations(loss) if get_primitive_name(x) == "remat2"]


def _is_default_policy(policy: Any) -> bool:
    return getattr(policy, "__module__", None) == "jaxdist.models.decoder"


def _describe_remat(loss: ClosedJaxpr) -> str:
    """A digest of the policies of all calls of `jax.checkpoint` in a loss; empty if it has none."""
    policies = _list_policies(loss)
    if not policies:
        return ""
    return digests.digest_texts(
        (as_json(policy), digests.digest_function(policy)) for policy in policies
    )


def _trace_with_stand_in(
    result: Any, checked: Checked, *, devices: int, compares_keys: bool, only_step: bool = False
) -> tuple[ClosedJaxpr, Fingerprint]:
    """Traces the step with a dummy loss whose outputs have the shapes of `result`.

    Returns:
      The step, and unless `only_step` the parts of the fingerprint for the readout and the initial state.
    """

    def stand_in(*arguments: Any) -> Any:
        leaves = (jax.random.key_data(x) if is_key(x) else x for x in jax.tree.leaves(arguments))
        sums = (lax.reduce_sum(x.astype(np.float32), range(x.ndim)) for x in leaves)
        total = reduce(lax.add, sums)
        return jax.tree.map(lambda x: lax.broadcast(total.astype(x.dtype), x.shape), result)

    spec = checked.trainer.spec
    mesh = state_sharding.default_mesh(spec.workers, jax.devices()[:devices])
    how = spec.execution._replace(
        finite=False, gradient_norm=False, learning_rate=False, sharding=None
    )
    spec = spec._replace(
        loss=make_local_loss(stand_in, how), alone=spec.workers == mesh.size, execution=how
    )
    with ignore_warnings():  # The run's own trainer issues them.
        warnings.filterwarnings("default", compat.WARNING)  # these are emitted only once
        made = program.build(spec, mesh, tuned=False)
        # This drops the shardings, whose explicit axes the mesh here does not have.
        params = worker_traces.without_axes(checked.params, 0)
        state = program.abstract_state(spec, mesh, params, ())
        step = made.step.trace(state, worker_traces.without_axes(checked.batch, 0))
        if only_step:
            return step.jaxpr, {}
        read = jax.make_jaxpr(lambda state: (made.readout(state), made.evaluated_at(state)))

        def init_leaves(params: Any) -> list[jax.Array]:
            leaves = jax.tree.leaves(made.start((), params))
            return [x for x in leaves if compares_keys or not (is_key(x) or x.dtype == np.uint32)]

        # Only process 0 makes a fingerprint, so it can compute only on a device of its own.
        own_mesh = state_sharding.default_mesh(spec.workers, jax.local_devices()[:1])
        init = partial(program.build(spec, own_mesh).start, ())
        return step.jaxpr, {
            "readout": digests.digest_program(read(state)),
            "initial_state": digests.digest_program(jax.make_jaxpr(init_leaves)(params)),
            HYPERPARAMETERS: compute_initial_values(init, params, state),
        }


def _of_parameters(experiment: Experiment, initial: Any) -> str | list[float]:
    """The norm and some random projections of a sample of the parameters, or the digest of their jaxpr."""
    if isinstance(initial, TracedParams):
        return digests.digest_program(initial.program)
    return project_arrays(jax.tree.leaves(split(initial, experiment.task.untrained)))


def project_arrays(arrays: Iterable[Any]) -> list[float]:
    """The norm of a sample of some arrays, which does not depend on their order, and four projections."""
    parts = [np.zeros(0)]
    for leaf in arrays:
        flat = digests.to_numpy(leaf).reshape(-1)
        sample = flat[np.linspace(0, flat.size - 1, min(flat.size, SAMPLED)).astype(int)]
        sample = np.nan_to_num(sample.astype(np.complex128), posinf=0, neginf=0)
        # arcsinh compresses large values, so that a seed or a counter does not hide the weights.
        parts.append(np.arcsinh(sample.real + sample.imag))
    values = np.concatenate(parts)
    waves = np.sin(np.arange(1, 5)[:, None] * np.arange(1.0, values.size + 1) ** 2)
    return [float(np.linalg.norm(values)), *(waves * values).sum(1).tolist()]


def _evaluations(experiment: Experiment, checked: Checked) -> str:
    parts = (
        (
            name,
            digests.digest_program(checked.evaluations[name].program),
            digests.digest_function(evaluation.compute),
            evaluation.merge,
            evaluation.per_worker,
        )
        for name, evaluation in experiment.task.evaluations.items()
    )
    return digests.digest_texts(sorted(parts))


def list_examples(batches: Any) -> Any:
    """The arrays behind `evaluation.batched`.

    Empty for any other source of batches.
    """
    is_batched = (
        isinstance(batches, partial)
        and getattr(batches.func, "__module__", "") == evaluations_of.__name__
    )
    leaves = jax.tree.leaves(batches.args) if is_batched else []
    return [x for x in leaves if isinstance(x, np.ndarray | jax.Array)]


def _list_settings(function: Any) -> list[tuple[str, Any]]:
    """The numbers and strings that a function looks up by name in a dict or an object."""
    if not inspect.isfunction(function):
        return []
    try:
        variables = inspect.getclosurevars(function)
    except ValueError:  # A variable has no value yet.
        return []
    code = function.__code__
    names = [name for name in (*code.co_consts, *code.co_names) if isinstance(name, str)]
    settings = []
    for holder in [*variables.nonlocals.values(), *variables.globals.values()]:
        values = holder if isinstance(holder, dict) else getattr(holder, "__dict__", {})
        settings += [(x, values[x]) for x in names if isinstance(values.get(x), int | float | str)]
    return sorted(settings, key=repr)


def _list_sizes(source: Any, depth: int = 4) -> list[int]:
    """The lengths of the arrays, data sets and loaders that a function of batches holds."""
    held: list[Any] = []
    if isinstance(source, partial):
        held = [source.func, *source.args]
    elif inspect.isfunction(source):
        with contextlib.suppress(ValueError):  # A variable has no value yet.
            held = [cell.cell_contents for cell in source.__closure__ or ()]
    elif type(source).__module__ not in (
        "builtins",
        "collections",
    ):  # A list may be a log that grows.
        with contextlib.suppress(TypeError, NotImplementedError):
            return [len(getattr(source, "dataset", source))]
    return [size for value in held for size in _list_sizes(value, depth - 1)] if depth else []


def _is_users(stream: Any) -> bool:
    return not type(stream).__module__.startswith("jaxdist.")


def _first_row(x: Any) -> np.ndarray:
    return digests.to_numpy(x)[:1]


def _of_tree(tree: Any) -> str:
    name = partial(jax.tree_util.keystr, simple=True, separator="/")
    leaves = jax.tree_util.tree_leaves_with_path(tree)
    return digests.digest_texts((name(path), digests.digest_array(x)) for path, x in leaves)
