"""Finds the runs of a sweep that have the same program apart from numbers, and compiles it once for them."""

import copy
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax

from jaxdist.adapter.abstract import build_model
from jaxdist.execution import program
from jaxdist.execution.checks import arguments as checks
from jaxdist.execution.loss.worker_traces import trace_before_state
from jaxdist.execution.sharding import state_sharding
from jaxdist.execution.trainer import Trainer
from jaxdist.run.config.config_file import Config
from jaxdist.run.evaluation.evaluate import Evaluator, measures_of
from jaxdist.run.experiment import Experiment, initializer, intervals, model_shapes, trainer_of
from jaxdist.run.loop.preparing import Compiled
from jaxdist.run.sweeps import hoisted_constants, node_classes, run_axis
from jaxdist.run.sweeps.node_classes import Replacements, convert_function
from jaxdist.run.sweeps.progress_lines import with_progress
from jaxdist.run.writers.tensorboard import where_installed
from jaxdist.type_aliases import Log


class Group(NamedTuple):
    """Runs whose programs differ only in numbers.

    Attributes:
      places: the indices of the runs, among those that were given.
      compiled: the trainer and the evaluations of each run; all runs share their programs.
      step: `step(constants, state, batch)`, the step of one run; not jitted.
      constants: the numbers in which the runs differ: leaves `[runs, ...]`.
    """

    places: tuple[int, ...]
    compiled: tuple[Compiled, ...]
    step: Callable[..., Any]
    constants: list[jax.Array]


class Member(NamedTuple):
    """A run whose step has been traced.

    Attributes:
      place: its index among the runs that were given.
      experiment: what it trains.
      trainer: its trainer, on one device.
      step: the trace of its step.
      classes: maps the classes in its state to those that all runs use in their shared programs.
    """

    place: int
    experiment: Experiment
    trainer: Trainer
    step: hoisted_constants.Traced
    classes: Replacements


def why_not_grouped(experiment: Experiment) -> str:
    """Why a run cannot share a program with others; empty if it can.

    >>> import jaxdist as jd, optax
    >>> task = jd.tasks.digits(4)
    >>> made = jd.Experiment(
    ...     algorithm=jd.all_reduce(optax.sgd(0.1)), task=task, steps=9, workers=4, profile=(2, 3)
    ... )
    >>> why_not_grouped(made)
    'the config sets profile'
    """
    if jax.process_count() > 1:
        return "there are several processes"
    if experiment.execution.model_axes:
        return "the config has mesh axes within a worker, or global batches"
    if experiment.execution.compiler_options:
        return "the config sets compiler_options"
    if experiment.task.untrained.mutable or experiment.task.untrained.frozen:
        return "some parameters are not trained"
    if experiment.task.untrained.personal:
        return "some parameters are personal"
    if experiment.plateau is not None:
        return "the config sets plateau"
    if experiment.start is not None:
        return "the config sets start"
    if experiment.callbacks:
        return "the config sets callbacks"
    if experiment.profile is not None:
        return "the config sets profile"
    if tuple(experiment.writers) not in ((), (where_installed,)):
        return "the config sets writers"
    return ""


def group_by_program(configs: Sequence[Config], log: Log = lambda line: None) -> list[Group]:
    """Groups runs by their programs, in order; a run that is unlike all others is a group by itself.

    Args:
      configs: the configs of runs for which `why_not_grouped` is empty.
      log: gets messages about the progress.
    """
    by_program: dict[Any, list[Member]] = {}
    first_classes: dict[Any, type] = {}
    for place, config in enumerate(with_progress(configs, "tracing the step of each run", log)):
        experiment = config.experiment
        trainer, step = _traced(experiment)
        classes = node_classes.match_classes(step.structure, first_classes)
        rhythm = (
            experiment.steps,
            experiment.report_every,
            experiment.steps_per_call,
            tuple(intervals(experiment).items()),
        )
        # The settings of a module, such as its dropout rate, are part of the structure of a state.
        structure = node_classes.replace_classes(step.structure, classes)
        member = Member(place, experiment, trainer, step, classes)
        by_program.setdefault((step.text, structure, rhythm), []).append(member)
    groups = []
    for members in by_program.values():
        shared = _group(members)
        whole = len(members) == 1 or _can_be_mapped(shared, configs)
        groups += [shared] if whole else [_group([member]) for member in members]
    return groups


def _group(members: Sequence[Member]) -> Group:
    places = tuple(member.place for member in members)
    compiled = _compiled(members)
    joined, constants = hoisted_constants.merge_traced([member.step for member in members])

    def step(constants: Any, state: Any, batch: Any) -> Any:
        # A module may hold functions, which are new objects each time that it is built.
        new, metrics = joined(constants, state, batch)
        return jax.tree.structure(state).unflatten(jax.tree.leaves(new)), metrics

    return Group(places, compiled, step, constants)


def _can_be_mapped(group: Group, configs: Sequence[Config]) -> bool:
    """Whether `jax.vmap` can map the step over runs. Some primitives have no batching rule."""
    experiment = configs[group.places[0]].experiment
    params = model_shapes(experiment)
    state = jax.eval_shape(group.compiled[0].init, params)
    step = jax.vmap(group.step, (0, run_axis.AXES, None), (run_axis.AXES, 0))
    state = state._replace(
        **{
            name: jax.tree.map(
                lambda x: jax.ShapeDtypeStruct((len(group.places), *x.shape), x.dtype),
                getattr(state, name),
            )
            for name in ("shared", "local")
        }
    )
    try:
        jax.eval_shape(step, group.constants, state, experiment.task.stream.batch(0))
    except TypeError, ValueError, NotImplementedError, NameError:
        return False
    return True


def _traced(experiment: Experiment) -> tuple[Trainer, hoisted_constants.Traced]:
    """Builds the trainer of an experiment on one device, and traces its step."""
    mesh = state_sharding.default_mesh(experiment.workers, jax.devices()[:1])
    trainer = trainer_of(experiment, mesh=mesh)
    params = checks.as_params(build_model(initializer(experiment)))
    batch = experiment.task.stream.batch(0)
    trace_before_state(trainer.spec, mesh, params, batch)
    state = jax.eval_shape(partial(trainer.programs.start, ()), params)
    return trainer, hoisted_constants.trace(trainer.compiled, state, batch)


def _compiled(members: Sequence[Member]) -> tuple[Compiled, ...]:
    """The trainers and evaluators of the runs, whose programs are compiled once for all runs."""
    trainers = [member.trainer for member in members]
    experiments = [member.experiment for member in members]
    # The checks of `trainer.init` run once, because the runs have the same program.
    program.check_algorithm_state(trainers[0].spec, trainers[0].mesh, model_shapes(experiments[0]))
    programs = [trainer.programs for trainer in trainers]
    starts = _compile_once(members, [partial(each.start, ()) for each in programs])
    shared = {
        name: _compile_once(members, [getattr(each, name) for each in programs])
        for name in ("gradient_at", "evaluated_at", "readout")
    }
    measures = _measures(members)
    compiled = []
    for place, (trainer, experiment) in enumerate(zip(trainers, experiments, strict=True)):
        trainer = copy.copy(trainer)  # A copy does not repeat the checks that have passed.
        trainer.programs = trainer.programs._replace(
            **{name: functions[place] for name, functions in shared.items()}
        )
        evaluations = Evaluator(
            experiment.task.evaluations,
            trainer,
            seed=experiment.seed,
            every=experiment.evaluate_every,
            measures=measures[place],
            evaluate_workers=experiment.evaluate_workers,
        )
        init = partial(_started, starts[place])
        compiled.append(Compiled(trainer, evaluations, init, is_first=place == 0))
    return tuple(compiled)


def _compile_once(
    members: Sequence[Member], functions: Sequence[Callable[..., Any]]
) -> list[Callable[..., Any]]:
    """Jits a function of each run, which keeps the classes of its run but shares its program."""
    classes = [member.classes for member in members]
    shared = hoisted_constants.compiled_once(
        [*map(convert_function, functions, classes, strict=True)]
    )
    return [*map(convert_function, shared, map(node_classes.invert, classes), strict=True)]


def _started(start: Callable[..., Any], params: Any) -> Any:
    return start(checks.as_params(params))


def _measures(members: Sequence[Member]) -> list[Any]:
    measures = [
        measures_of(x.experiment.task.evaluations, x.trainer, seed=x.experiment.seed)
        for x in members
    ]
    for name in measures[0]:
        readouts = _compile_once(members, [each[name].readout for each in measures])
        workers = _compile_once(members, [each[name].workers for each in measures])
        for each, readout, of_workers in zip(measures, readouts, workers, strict=True):
            each[name] = each[name]._replace(readout=readout, workers=of_workers)
    return measures
