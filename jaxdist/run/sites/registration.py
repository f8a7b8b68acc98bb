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
from jaxdist.run.sites import model_probe, protocol_setup
from jaxdist.sites.exchange.outer_programs import OuterPrograms
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.sites.folder import agreement, fact_checks, summaries
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.identity import model_record
from jaxdist.sites.identity.hyperparameter_fingerprint import (
    digest_formulas,
    find_optimizer_constants,
)
from jaxdist.sites.identity.site_facts import (
    collect_common_facts,
    hash_versions,
    join,
    name_formulas,
)
from jaxdist.sites.identity.task_signature import describe_meaning
from jaxdist.sites.protocol.config import Position
from jaxdist.sites.protocol.records import distance
from jaxdist.sites.settings import Joint, find_earlier_folder, read_keys
from jaxdist.type_aliases import Log, Params
from jaxdist.utils.garbage_collection import without_collections
from jaxdist.utils.policies import (
    FORMULA,
    MODEL,
    NUMBERS,
    PROBE,
    STOP,
    other_sketches,
)


def check(experiment: Experiment, params: Params, folder: Path, *, is_new: bool) -> None:
    """Rejects, in all processes, a folder in which other sites train another experiment; writes nothing.

    Args:
      params: the shapes of the trained parameters.
      is_new: whether the run has not begun yet; only the first process has to know it.
    """
    joint = experiment.joint
    with barriers.share_refusal("joint"):
        if joint is not None and coordinator.is_first():
            root = joint.root
            keys = read_keys(joint)
            facts = describe_site(experiment, joint, params)
            fact_checks.check(root, facts, keys=keys, is_member=agreement.has_joined(root, folder))
            agreement.check_training(root, folder, joint.site, is_new=is_new, keys=keys)


def write(
    run: PreparedRun,
    params: Params,
    context: RunContext,
    position: Position,
    inputs: summaries.Agreed,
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
    joint = run.experiment.joint
    if joint is None:
        return
    is_initial = run.origin != "checkpoint" and joint.continue_at is None
    model_facts = _describe_model(run, joint, is_initial=is_initial)

    with barriers.share_refusal("joint"):
        if not coordinator.is_first():
            return
        facts = {
            **describe_site(run.experiment, joint, params),
            **_describe_optimizers(run),
            **_inherit_probe(joint),
            **model_facts,
            STOP: [hash_versions(), digests.digest_function(run.config.stop)],
        }
        keys = read_keys(joint)
        is_member = agreement.has_joined(joint.root, context.folder)
        recorded = fact_checks.record(joint.root, facts, keys=keys, is_member=is_member)

        if run.origin == "other run":
            _log_other_schedule(joint, facts, run.config.keywords, context.log)
        if is_initial and STOP in recorded:
            _warn_of_other_stop(recorded[STOP], facts[STOP])
        if PROBE in model_facts and joint.compare_outputs:
            _compare_functions(joint.root, recorded.get(PROBE), model_facts[PROBE], context.log)
        skipped = _describe_skipped_comparison(recorded, facts)
        if joint.sites > 1 and skipped:
            context.log(skipped)

        join(joint, context.folder, position, facts=recorded, keys=keys)
        if inputs and joint.continue_at:
            site_experiment.store(context.folder, inputs)
        _keep_summaries(agreement.open_folder(joint.root, keys), context.folder)


@without_collections()
def _describe_model(run: PreparedRun, joint: Joint, *, is_initial: bool) -> dict[str, Any]:
    """The facts that need the devices. All processes call this function."""
    workers = SiteWorkers.from_trainer(run.trainer)
    # This rejects what the sites cannot exchange, before anything is recorded.
    OuterPrograms(workers, joint.compressor).trace_message(run.state)

    facts = model_record.describe(workers, run.state, is_initial=is_initial)
    if _count_merged_workers(run.experiment) > 1:
        facts = model_record.omit_worker_facts(facts)
    is_newcomer = run.origin == "init" and joint.continue_at is not None
    if (is_initial or is_newcomer) and joint.sites > 1:
        facts[PROBE] = model_probe.probe(run)
        if is_newcomer:
            facts[PROBE][MODEL] = model_record.describe_initial_params(workers, run.state)[MODEL]
    return facts


def _count_merged_workers(experiment: Experiment) -> int:
    """How many workers of the other sites each of this one stands for; see `jd.tasks.table`."""
    return experiment.task.metadata.get("merged_workers", 1)


@without_collections()
def _describe_optimizers(run: PreparedRun) -> dict[str, Any]:
    # Other versions of JAX or optax may compute the same with other constants, so each has its own entry.
    versions = f"JAX {jax.__version__} and optax {optax.__version__}"
    merged = _count_merged_workers(run.experiment)
    return {
        f"{NUMBERS} of {versions}": find_optimizer_constants(run.trainer, run.state),
        **name_formulas(digest_formulas(run.trainer, run.state, merged=merged)),
    }


def _log_other_schedule(
    joint: Joint, facts: Mapping[str, Any], options: Mapping[str, Any], log: Log
) -> None:
    earlier = find_earlier_folder(joint)
    if earlier is None or options.get("restart_schedule"):
        return
    old_facts = agreement.read_own_facts(earlier)
    changed = [name for name, value in facts.items() if old_facts.get(name, value) != value]
    if "steps" in changed and any(name.startswith(NUMBERS) for name in changed):
        advice = ""
        if "restart_schedule" in options:
            advice = "; with --restart-schedule, a continuation gets a whole schedule instead of its tail"
        log(
            f"the optimizers have other hyperparameters than in {earlier}. If that comes from a schedule "
            f"that depends on the steps, it jumps after step {joint.continue_at:,}{advice}"
        )


def _warn_of_other_stop(recorded: list[str], own: list[str]) -> None:
    recorded_versions, recorded_digest = recorded
    versions, digest = own
    if versions == recorded_versions and digest != recorded_digest:
        warn_in_first_process(
            "this site has another stop= than the first one, and either may end the training"
        )


def _inherit_probe(joint: Joint) -> dict[str, Any]:
    """What the initial model of the earlier training computed, with which a new site compares its own."""
    earlier = find_earlier_folder(joint)
    if earlier is None:
        return {}
    facts = agreement.read_own_facts(earlier)
    probe = facts.get(PROBE) or {"skipped": "the earlier training has not recorded it"}
    return {PROBE: {MODEL: facts.get(MODEL, {}), **probe}}


def _compare_functions(
    root: Path, recorded: dict[str, Any] | None, own: dict[str, Any], log: Log
) -> None:
    """Rejects a model that computes something else from the same parameters."""
    recorded = recorded or {"skipped": "an earlier release began the training"}
    reason = own.get("skipped") or recorded.get("skipped")
    if not reason and any(recorded[name] != own[name] for name in ("function", "inputs")):
        reason = "the first site has inputs of other shapes, or only one of the tasks has predict"
    if not reason and other_sketches(recorded.get(MODEL, {}), own.get(MODEL, {})):
        reason = "the earlier training began with other parameters than this site"
    if reason:
        log(f"what the model computes is not compared between the sites, because {reason}")
        return

    recorded_tolerance, *recorded_projections = recorded["sketch"]
    own_tolerance, *own_projections = own["sketch"]
    tolerance = max(recorded_tolerance, own_tolerance)
    if distance([tolerance, *recorded_projections], [tolerance, *own_projections]) > 1:
        raise Refused(
            f"the task's {own['function']} computes another function of the same parameters and inputs "
            f"than at the first site in {root}: start all sites with the same model; if they differ on "
            "purpose, write compare_outputs=False"
        )


def _describe_skipped_comparison(recorded: Mapping[str, Any], facts: dict[str, Any]) -> str:
    """Says what the record cannot tell about the optimizers; empty if it tells all."""
    for prefix, what in (NUMBERS, "hyperparameters and formulas"), (FORMULA, "formulas"):
        if not any(name.startswith(prefix) and name in recorded for name in facts):
            return (
                f"the {what} of the optimizers are not compared with those of the first site, which needs "
                "equal versions and kinds of devices; the outer parameters are compared in each round"
            )
    return ""


def _keep_summaries(shared: Shared, folder: Path) -> None:
    """Copies the summaries of the inputs to the run, or to a shared folder that lacks them."""
    stored = site_experiment.stored(folder)
    if stored:
        shared.create_json(summaries.AGREED, stored)
        return
    stored = summaries.read_agreed(shared)
    if stored:
        site_experiment.store(folder, stored)


def describe_site(experiment: Experiment, joint: Joint, params: Params) -> dict[str, Any]:
    """The identity of a site that trains an experiment, as far as it is known without a state."""
    task = experiment.task
    protocol = protocol_setup.make_protocol_config(experiment, joint)
    facts = collect_common_facts(
        joint,
        protocol,
        experiment.algorithm,
        params,
        describe_meaning(task),
        is_private=experiment.privacy is not None,
    )
    facts[agreement.WORKERS] = (joint.workers or experiment.workers) * _count_merged_workers(
        experiment
    )
    facts["seed"] = experiment.seed
    facts["personal"] = sorted(
        x if isinstance(x, str) else "a filter" for x in task.untrained.personal
    )
    if experiment.keep.best:
        facts["keep.best"] = experiment.keep.best
    return facts
