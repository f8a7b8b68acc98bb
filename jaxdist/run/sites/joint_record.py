"""Compares the experiment of a site with those of the other sites that train the same model."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import jax
import optax

from jaxdist.errors import Refused
from jaxdist.jaxprs import digests
from jaxdist.processes import barriers, coordinator
from jaxdist.processes.context import RunContext
from jaxdist.processes.first_process import warn_in_first_process
from jaxdist.run import site_experiment
from jaxdist.run.experiment import Experiment
from jaxdist.run.loop.prepared_run import PreparedRun
from jaxdist.run.sites import model_probe, site_rules
from jaxdist.sites.exchange.outer_programs import outer_programs
from jaxdist.sites.folder import agreement, sites, summaries
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.identity import model_record
from jaxdist.sites.identity.hyperparameter_fingerprint import formula_digests, optimizer_constants
from jaxdist.sites.identity.site_facts import common_facts, formula_facts, hash_versions, join
from jaxdist.sites.identity.task_signature import meaning_of
from jaxdist.sites.protocol.records import distance
from jaxdist.sites.protocol.rules import Position
from jaxdist.sites.settings import Joint, find_earlier_folder, read_keys
from jaxdist.type_aliases import Log
from jaxdist.utils.policies import (
    FORMULA,
    MODEL,
    NUMBERS,
    PROBE,
    STOP,
    other_sketches,
)


def check(experiment: Experiment, params: Any, folder: Path, *, is_new: bool) -> None:
    """Rejects, in all processes, a folder in which other sites train another experiment; writes nothing.

    Args:
      params: the shapes of the trained parameters.
      is_new: whether the run has not begun yet; only the first process has to know it.
    """
    with barriers.refusing_together("joint"):
        if (joint := experiment.joint) and coordinator.is_first():
            root, keys, facts = (
                joint.root,
                read_keys(joint),
                describe_site(experiment, joint, params),
            )
            sites.check(root, facts, keys=keys, is_member=agreement.belongs(root, folder))
            agreement.check_training(root, folder, joint.site, is_new=is_new, keys=keys)


def write(
    run: PreparedRun, params: Any, context: RunContext, position: Position, inputs: summaries.Agreed
) -> None:
    """Records the experiment in the shared folder if this site is the first, and otherwise compares it again.

    Args:
      params: the shapes of the trained parameters.
      position: the round that the state is in.
      inputs: the summaries to which the site has fitted its inputs.

    Raises:
      Refused: for the reasons of `check`, or a new site has other initial parameters than the first one had,
        or an option cannot be combined with `jd.Joint`.
    """
    experiment, trainer, state, folder = run.experiment, run.trainer, run.state, context.folder
    joint = experiment.joint
    if joint is None:
        return
    begins = run.origin != "checkpoint" and joint.continue_at is None
    programs = outer_programs(trainer, joint.compressor)
    jax.eval_shape(programs.message, state)
    is_newcomer = run.origin == "init" and joint.continue_at is not None
    more = model_record.describe(trainer, state, is_initial=begins)
    if (begins or is_newcomer) and joint.sites > 1:
        more[PROBE] = model_probe.probe(run)
        if is_newcomer:
            more[PROBE][MODEL] = model_record.describe(trainer, state, is_initial=True)[MODEL]
    with barriers.refusing_together("joint"):
        if not coordinator.is_first():
            return
        facts = describe_site(experiment, joint, params)
        # Other versions of JAX or optax may compute the same with other constants, so each version has its
        # own entry.
        versions = f"JAX {jax.__version__} and optax {optax.__version__}"
        numbers = optimizer_constants(trainer, outer_programs(trainer), state)
        facts |= {f"{NUMBERS} of {versions}": numbers}
        facts |= formula_facts(formula_digests(trainer, state))
        root, keys, tracing = joint.root, read_keys(joint), hash_versions()
        facts |= _inherit_probe(joint)
        more[STOP] = [tracing, digests.of_function(run.config.stop)]
        known = sites.record(
            root, facts | more, keys=keys, is_member=agreement.belongs(root, folder)
        )
        if begins and known.get(STOP, [""])[0] == tracing and known[STOP] != more[STOP]:
            warn_in_first_process(
                "this site has another stop= than the first one, and either may end the training"
            )
        if PROBE in more:
            _compare_functions(root, known.get(PROBE), more[PROBE], context.log)
        if joint.sites > 1 and (line := _skipped_comparison(known, facts)):
            context.log(line)
        join(joint, folder, position)
        if inputs and joint.continue_at:
            site_experiment.store(folder, inputs)
        _keep_summaries(agreement.opened(root, keys)[0], folder)


def _inherit_probe(joint: Joint) -> dict[str, Any]:
    """What the initial model of the earlier training computed, with which a new site compares its own."""
    earlier = find_earlier_folder(joint)
    if earlier is None:
        return {}
    facts = agreement.read_own_facts(earlier)
    probe = facts.get(PROBE) or {"skipped": "the earlier training has not recorded it"}
    return {PROBE: {MODEL: facts.get(MODEL, {}), **probe}}


def _compare_functions(root: Path, known: Any, mine: dict[str, Any], log: Log) -> None:
    """Rejects a model that predicts something else from the same parameters. A loss may differ on purpose."""
    known = known or {"skipped": "an earlier release began the training"}
    why = mine.get("skipped") or known.get("skipped")
    if not why and any(known[name] != mine[name] for name in ("function", "inputs")):
        why = "the first site has inputs of other shapes, or only one of the tasks has predict"
    if not why and other_sketches(known.get(MODEL, {}), mine.get(MODEL, {})):
        why = "the earlier training began with other parameters than this site"
    if why:
        return log(f"what the model computes is not compared between the sites, because {why}")
    tolerance = max(known["sketch"][0], mine["sketch"][0])
    if distance(*([tolerance, *x["sketch"][1:]] for x in (known, mine))) > 1:
        line = (
            f"the task's {mine['function']} computes another function of the same parameters and inputs "
            f"than at the first site in {root}"
        )
        if mine["function"] == model_probe.PREDICT:
            raise Refused(f"{line}: start all sites with the same model")
        warn_in_first_process(
            f"{line}; unless only the losses differ, on purpose, start all sites with the same model"
        )


def _skipped_comparison(known: Mapping[str, Any], facts: dict[str, Any]) -> str:
    """Says what the record cannot tell about the optimizers; empty if it tells all."""
    for prefix, what in (NUMBERS, "hyperparameters and formulas"), (FORMULA, "formulas"):
        if not any(name.startswith(prefix) and name in known for name in facts):
            return (
                f"the {what} of the optimizers are not compared with those of the first site, which needs "
                "equal versions and kinds of devices; the outer parameters are compared in each round"
            )
    return ""


def _keep_summaries(shared: Shared, folder: Path) -> None:
    """Copies the summaries of the inputs to the run, or to a shared folder that lacks them."""
    if stored := site_experiment.stored(folder):
        shared.create_json(summaries.AGREED, stored)
    elif agreed := summaries.agreed(shared):
        site_experiment.store(folder, agreed)


def describe_site(experiment: Experiment, joint: Joint, params: Any) -> dict[str, Any]:
    """The identity of a site that trains an experiment, as far as it is known without a state."""
    task, rules = experiment.task, site_rules.rules_of(experiment, joint)
    return common_facts(joint, rules, experiment.algorithm, params, meaning_of(task)) | {
        agreement.WORKERS: joint.workers,
        "seed": experiment.seed,
        "personal": sorted(
            x if isinstance(x, str) else "a filter" for x in task.untrained.personal
        ),
        **({"keep.best": experiment.keep.best} if experiment.keep.best else {}),
    }
