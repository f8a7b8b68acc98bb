"""Plans what a start of a private run spends, for the run itself and for `jaxdist check`."""

import dataclasses
import math
import secrets
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist.algorithms.base import MeanUpdate
from jaxdist.data.record_stream import RecordStream
from jaxdist.dp_sgd import accounting, budget, sampling
from jaxdist.dp_sgd.ledger import Entries, Entry, Ledger, count_ledger_steps
from jaxdist.errors import Refused
from jaxdist.run.checks.privacy import get_clip_norm, records_of
from jaxdist.run.config.config_file import Config
from jaxdist.run.experiment import Experiment
from jaxdist.storage.privacy_status import PRIVACY

PERSON = "person"  # A unit of persons begins with this word, and so do the names of its entries in a ledger.


class Start(NamedTuple):
    """Where a run stands: the result of `earlier_steps.merge_run`, its step, and the file of its ledger."""

    training: str
    ledger: Ledger
    seen: Entries
    step: int
    path: Path | None


def fill_in_clip_norm(config: Config) -> Config:
    """Replaces `clip_norm=None` by its number, so that the run records that and notices a change."""
    experiment = config.experiment
    if experiment.privacy is None or experiment.privacy.clip_norm is not None:
        return config

    norm = get_clip_norm(experiment)
    if not config.source:
        config = config._replace(keywords=config.keywords | {"privacy": {"clip_norm": norm}})
    privacy = dataclasses.replace(experiment.privacy, clip_norm=norm)
    return config._replace(experiment=dataclasses.replace(experiment, privacy=privacy))


def plan_start(config: Config, start: Start) -> tuple[Entry, int]:
    """Calibrates the noise, and returns the entry of a start with the number of steps that it can afford.

    Raises:
      Refused: the budget is too small for a run without sites.
    """
    experiment = config.experiment
    assert experiment.privacy is not None
    rate = sampling.sampling_rate(records_of(experiment.task.stream).order)
    request = Entry(
        training=start.training,
        steps=0,
        sampling_rate=rate,
        noise_multiplier=0.0,
        planned_epsilon=experiment.privacy.epsilon,
        planned_steps=experiment.steps,
    )
    remaining = experiment.steps - start.step
    entry, covered = budget.plan(request, start.ledger, start.seen, remaining=remaining)

    if experiment.joint is None:
        if not start.step and covered < remaining:
            raise Refused(describe_shortfall(start, entry, covered))
        if covered <= 0:  # The record must not take a length that cannot be trained.
            raise Refused(f"step {start.step}: {describe_spent_budget(start.path)}")
    elif start.step == experiment.joint.continue_at and covered <= 0:
        spent = accounting.compute_epsilon_bound(
            count_ledger_steps(start.ledger.entries, start.training), start.ledger.delta
        )
        if spent > experiment.privacy.epsilon:
            raise Refused(
                f"epsilon={experiment.privacy.epsilon:g} includes the earlier training, which has spent "
                f"{spent:.3g}: write at least that, and for further steps more, within total_epsilon"
            )
    return entry, covered


def name_start(experiment: Experiment) -> str:
    """A new name for an entry of a ledger."""
    name = secrets.token_hex(8)
    return f"{PERSON}-{name}" if experiment.task.privacy_unit.startswith(PERSON) else name


def describe_repeated_noise(experiment: Experiment) -> Iterator[str]:
    """Yields a line if fewer workers would give the same guarantee with less noise."""
    if experiment.workers > 1 and not isinstance(experiment.algorithm.update, MeanUpdate):
        batch = f"with {experiment.workers} times the batch size"
        if experiment.joint:
            fix = f"give each site one worker {batch}"
        else:
            fix = f"write --workers 1 {batch}, or use all_reduce"
        yield f"each of the {experiment.workers} workers here adds the whole noise; to learn more, {fix}"


def describe_shortfall(start: Start, entry: Entry, covered: int) -> str:
    """Says that the budget covers only some of the remaining steps, and what to do about it."""
    ledger = start.ledger
    remaining = entry.planned_steps - start.step
    planned = {**ledger.entries, "": entry._replace(steps=remaining)}
    before = accounting.compute_epsilon_bound(count_ledger_steps(ledger.entries), ledger.delta)
    after = accounting.compute_epsilon_bound(count_ledger_steps(planned), ledger.delta)
    total = math.ceil(10 * after) / 10

    if start.step:
        fix = _suggest_larger_budget(start.path)
    elif before > 0.99 * ledger.total_epsilon:
        fix = f"if these data may reveal more, write total_epsilon={total:g}"
    else:
        fix = f"write a smaller epsilon, or, if these data may reveal more, total_epsilon={total:g}"
    counter = f"the ledger {start.path}" if start.path else "this training"
    return (
        f"{counter} has spent epsilon {before:.3g} of "
        f"{ledger.total_epsilon:g}, and the rest covers {max(covered, 0):,} of {remaining:,} steps; {fix}"
    )


def describe_spent_budget(path: Path | None) -> str:
    """The error of a run that cannot afford its next step."""
    return f"the privacy budget is spent, and the model of this step is saved; {_suggest_larger_budget(path)}"


def _suggest_larger_budget(path: Path | None) -> str:
    options = "epsilon and total_epsilon" if path else "epsilon"
    return f"if these data may reveal more, resume with a larger {options} and --resume force"


def inherit_terms(config: Config, checkpoint_extra: Mapping[str, Any]) -> dict[str, Any]:
    """The entries of a status that a training keeps in its checkpoints, also if another run continues it.

    Raises:
      Refused: the earlier steps have protected another unit.
    """
    task = config.experiment.task
    has_short_tails = False
    earlier = checkpoint_extra.get(PRIVACY)
    if earlier:
        # Release 0.4 has stored neither, and has sampled only the examples of a `Stream`.
        has_short_tails = earlier.get("has_short_tails", True)
        released_unit = "row" if isinstance(task.stream, RecordStream) else task.privacy_unit
        unit = earlier.get("unit", released_unit)
        if unit != task.privacy_unit:
            raise Refused(
                f"the earlier steps protect one {unit}, and this task one {task.privacy_unit}: keep the "
                "unit, or start a new training"
            )
    return {"unit": task.privacy_unit, "has_short_tails": has_short_tails}


def compute_status(config: Config, ledger: Ledger, training: str) -> dict[str, Any]:
    """With `inherit_terms`, the content of `privacy.json`, from which the privacy statement is made."""
    experiment = config.experiment
    assert experiment.privacy is not None
    steps = count_ledger_steps(ledger.entries, training)
    others = [name for name, x in ledger.entries.items() if x.steps and x.training != training]
    has_rows = not all(name.startswith(PERSON) for name in others)
    of_all_trainings = {}
    if experiment.privacy.has_ledger:
        all_steps = count_ledger_steps(ledger.entries)
        of_all_trainings = {
            "has_mixed_units": has_rows and experiment.task.privacy_unit.startswith(PERSON),
            "ledger_epsilon": accounting.compute_epsilon_bound(all_steps, ledger.delta),
            "total_epsilon": ledger.total_epsilon,
        }
    return {
        "epsilon": accounting.compute_epsilon_bound(steps, ledger.delta),
        "planned_epsilon": experiment.privacy.epsilon,
        **of_all_trainings,
        "delta": ledger.delta,
        "clip_norm": get_clip_norm(experiment),
        "steps": steps.total(),
        "mechanisms": [{**x._asdict(), "steps": count} for x, count in steps.items() if count],
        "records": sampling.count_records(records_of(experiment.task.stream).order),
        "is_site": experiment.joint is not None,
    }
