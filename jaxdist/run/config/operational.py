"""The options that every config has: they change how its experiment is run, and not what it learns."""

import dataclasses
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Literal

from jaxdist.errors import Refused
from jaxdist.run.config import command_line, grouped_help
from jaxdist.run.config.repeated_flags import Flag, split_flags
from jaxdist.run.experiment import Experiment
from jaxdist.run.writers import Open, mlflow, tensorboard, wandb
from jaxdist.utils.annotations import read_signature
from jaxdist.utils.arguments import check_count, check_period


def declare_options(
    *,
    save_every: int | None = None,
    evaluate_every: int | None = None,
    report_every: int | None = None,
    keep_newest: int | None = None,
    keep_every: int | None = None,
    best: str | None = None,
    accumulate: int | None = None,
    spread_examples: bool | Literal["auto"] | None = None,
    fsdp: int | None = None,
    steps_per_call: int | None = None,
    resident: bool | None = None,
    profile: tuple[int, ...] = (),
    writers: tuple[Literal["tensorboard", "wandb", "mlflow", "none"], ...] = (),
) -> None:
    """Gives the parser the types and the help of the options. One that is not given changes nothing.

    Operational options:
      save_every: the steps between two checkpoints
      evaluate_every: the steps between two evaluations
      report_every: the steps between two reports of the metrics
      keep_newest: how many of the newest checkpoints to keep
      keep_every: also keep a checkpoint every so many steps
      best: the metric that chooses the best model, such as valid/loss
      accumulate: compute the gradient of a batch in this many parts, which needs less memory
      spread_examples: spread the examples of each worker over the devices that would be idle
      fsdp: the devices over which the parameters of each worker are sharded
      steps_per_call: the steps that the devices compute in one call
      resident: keep all examples on the devices
      profile: the first and the last step to trace with JAX's profiler
      writers: where to record the metrics besides metrics.jsonl
    """


NAMES = tuple(read_signature(declare_options).parameters)
SWITCHES = "spread_examples", "resident"
EXPERIMENT_FIELDS = "save_every", "evaluate_every", "report_every", "steps_per_call", "resident"
EXECUTION_FIELDS = "accumulate", "spread_examples"
KEEP_FIELDS = {"keep_newest": "newest", "keep_every": "every", "best": "best"}
WRITERS = {"tensorboard": tensorboard, "wandb": wandb, "mlflow": mlflow}


def read_flags(
    function: Callable[..., Any], words: Sequence[str], *, program: str
) -> tuple[list[str], dict[str, Any]]:
    """Splits a command line into the words for a config's function, and the operational options.

    >>> def experiment(*, steps: int = 9, best: int = 0): ...
    >>> read_flags(experiment, ["--save-every", "5", "--best", "1", "--no-resident"], program="train")
    (['--best', '1'], {'save_every': 5, 'resident': False})
    """
    flags = split_flags(words)
    names = {flag.name for flag in flags if _get_option_name(flag) in NAMES}
    names -= read_signature(function).parameters.keys()
    if not names:
        return list(words), {}

    # Only the parser knows all flags of the config, whose annotations may rename them.
    names &= command_line.find_unknown_flags(function, words, program=program)
    own_words = []
    operational_words = []
    typed_names = set()
    for flag in flags:
        name = _get_option_name(flag)
        if flag.name not in names:
            own_words += flag.words
        elif name in read_signature(function).parameters:
            own_words += _spell_out(flag)
        else:
            operational_words += _spell_out(flag)
            typed_names.add(name)
    parsed = command_line.read(declare_options, operational_words, program=program).arguments
    return own_words, {name: value for name, value in parsed.items() if name in typed_names}


def split_keywords(
    keywords: Mapping[str, Any], parameters: Collection[str]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Splits keywords into those of a function with these parameters, and the operational options."""
    names = set(NAMES).difference(parameters)
    own = {name: value for name, value in keywords.items() if name not in names}
    options = {name: value for name, value in keywords.items() if name in names}
    return own, options


def apply_options(
    experiment: Experiment, options: Mapping[str, Any], parameters: Collection[str] = ()
) -> Experiment:
    """Returns the experiment with some operational options.

    Args:
      experiment: the result of a config's function.
      options: the values of the options that were given.
      parameters: those of that function. What one of them has set is not adjusted to the options.

    Raises:
      Refused: a name is unknown, or `Experiment` rejects a value.
    """
    for name in options:
        if name not in NAMES:
            raise Refused(f"options has {name!r}: expected some of {', '.join(NAMES)}")
    if not options:
        return experiment
    for name in options.keys() & {"keep_newest", "accumulate", "fsdp"}:
        check_count(name, options[name])

    fields = {name: options[name] for name in EXPERIMENT_FIELDS if name in options}
    if "save_every" not in options and "save_every" not in parameters:
        fields["save_every"] = _choose_save_every(experiment, options)
    if "profile" in options:
        fields["profile"] = tuple(options["profile"]) if options["profile"] else None
    if "writers" in options:
        fields["writers"] = _make_writers(options["writers"])

    keep = {field: options[name] for name, field in KEEP_FIELDS.items() if name in options}
    execution = {name: options[name] for name in EXECUTION_FIELDS if name in options}
    axes = dict(experiment.execution.model_axes)
    if "fsdp" in options and options["fsdp"] != axes.get("fsdp", 1):
        axes["fsdp"] = options["fsdp"]
        execution["model_axes"] = tuple(axes.items())
    return dataclasses.replace(
        experiment,
        keep=experiment.keep._replace(**keep),
        execution=experiment.execution._replace(**execution),
        **fields,
    )


def format_help(function: Callable[..., Any]) -> str:
    """The help of the operational options that a config's function does not have itself."""
    parameters = read_signature(function).parameters
    groups = grouped_help.describe_options(declare_options, {}, without=parameters)
    return grouped_help.format_columns(groups)


def _get_option_name(flag: Flag) -> str:
    name = flag.name.removeprefix("no_")
    return name if name in SWITCHES else flag.name


def _spell_out(flag: Flag) -> list[str]:
    """Rewrites `--resident` and `--no-resident` with a value."""
    name = _get_option_name(flag)
    if name in SWITCHES and not flag.values:
        return [f"--{name}", str(name == flag.name)]
    return flag.words


def _choose_save_every(experiment: Experiment, options: Mapping[str, Any]) -> int:
    """The experiment's own interval, unless it misses steps that the options ask to keep."""
    if options.get("keep_every") is None:
        return experiment.save_every
    keep_every = check_period("keep_every", options["keep_every"])
    return keep_every if keep_every % experiment.save_every else experiment.save_every


def _make_writers(names: str | Sequence[str | Open]) -> tuple[Open, ...]:
    writers = []
    for name in [names] if isinstance(names, str) else names:
        if callable(name):
            writers.append(name)
        elif name in WRITERS:
            writers.append(WRITERS[name]())
        elif name != "none":
            raise Refused(f"writers has {name!r}: expected {', '.join(WRITERS)} or none")
    return tuple(writers)
