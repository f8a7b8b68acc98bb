"""Fits the inputs of a site to the summaries of all sites, before its run begins; see `Task.for_site`."""

import contextlib
import json
import time
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.processes.context import RunContext
from jaxdist.processes.first_process import on_first_process
from jaxdist.run import site_experiment
from jaxdist.run.config.config_file import Config
from jaxdist.run.experiment import Experiment
from jaxdist.run.record import run_folder
from jaxdist.sites import checks, consortium, protection
from jaxdist.sites.folder import agreement, summaries
from jaxdist.sites.identity.site_facts import open_shared_folder
from jaxdist.sites.settings import Joint, find_earlier_folder, read_keys
from jaxdist.storage import paths


def agree(joint: Joint, config: Config, context: RunContext) -> tuple[Config, summaries.Agreed]:
    """Applies the input encoding of all sites to the config, if its task has private data to fit.

    Returns:
      That config, and the summaries from which its encoding follows.

    Raises:
      Refused: the key is wrong, or the inputs of this site do not fit those of the others.
    """
    open_shared_folder(joint)  # A wrong key is reported first.
    if not site_experiment.is_fitted(config.experiment):
        return config, {}

    stages = on_first_process(
        context.heartbeat, lambda: _find_agreed_summaries(joint, context.folder)
    )
    if stages is None and config.experiment.task.not_shareable:
        raise Refused(config.experiment.task.not_shareable)
    if stages is None and joint.continue_from is not None:
        stages = _summarize_alone(config.experiment)
    elif stages is None:
        stages = _exchange_summaries(config.experiment, joint, context)

    if stages and str(joint.site) not in next(iter(stages.values())):
        context.log(
            "this site uses the encoding of the inputs on which the others have agreed before"
        )
    return config._replace(experiment=site_experiment.fitted(config.experiment, stages)), stages


def _find_agreed_summaries(joint: Joint, folder: Path) -> summaries.Agreed | None:
    """The agreed summaries; None if there are none yet, and empty if the training has started without any."""
    stored = site_experiment.stored(folder)
    if stored or paths.exists(folder / run_folder.RECORD):
        return stored

    earlier = find_earlier_folder(joint)
    if earlier is not None:  # The weights fit only the encoding with which they were trained.
        stored = site_experiment.stored(earlier)
        was_alone = agreement.read_own_facts(earlier).get("jobs") == 1
        if not stored and was_alone and joint.sites > 1:
            return None
        return stored

    shared, facts = agreement.load_training(joint.root, read_keys(joint))
    stored = summaries.read_agreed(shared)
    if stored:
        return stored
    return {} if "jobs" in facts else None


def _summarize_alone(experiment: Experiment) -> summaries.Agreed:
    """The summaries of a site that has trained alone so far, and so has fitted its encoding to itself."""
    stages: summaries.Agreed = {}

    def note_stage(name: str, value: Any) -> dict[str, Any]:
        stages[name] = {"0": json.loads(json.dumps(value))}
        return stages[name]

    site_experiment.fitted_by(experiment, note_stage)
    return stages


def _begin_training(joint: Joint) -> None:
    """Names the training, and compares the consortium files before any summary leaves this site."""
    keys = read_keys(joint)
    terms = consortium.describe_terms(joint)
    agreement.begin(joint.root, keys, terms)
    consortium.compare_terms(
        joint.root, agreement.read_facts(joint.root, keys), terms, is_member=False
    )


def _exchange_summaries(
    experiment: Experiment, joint: Joint, context: RunContext
) -> summaries.Agreed:
    """Exchanges summaries with the sites that arrive in time.

    The summaries are recorded as agreed only if one encoding fits them all.
    """
    heartbeat = context.heartbeat
    on_first_process(heartbeat, lambda: _begin_training(joint))
    shared = open_shared_folder(joint)
    privacy = protection.describe_privacy(joint, is_private=experiment.privacy is not None)
    # `on_first_process` puts one here that also reaches the waiting processes.
    heartbeats = [heartbeat]

    def pause(seconds: float) -> None:
        heartbeats[0]()
        # A private site sends no summary, so this one would wait for it in vain.
        recorded = agreement.read_facts(joint.root, read_keys(joint))
        protection.compare_privacy(joint.root, recorded, privacy)
        time.sleep(seconds)

    outer = experiment.algorithm.outer_step
    assert outer is not None, "the experiment has checked it"
    min_sites = checks.choose_min_sites(joint, outer, recorded={})
    exchange = summaries.Exchange(shared, joint, min_sites=min_sites, log=context.log, pause=pause)

    def exchange_stage(name: str, value: Any) -> dict[str, Any]:
        def try_stage() -> dict[str, Any] | None:
            with contextlib.suppress(summaries.Changed):
                return exchange.run_stage(name, value)

        values = on_first_process(heartbeat, try_stage, heartbeats)
        if values is None:
            raise summaries.Changed
        return values

    try:
        while True:
            stages = on_first_process(heartbeat, lambda: summaries.read_agreed(shared))
            if stages is not None:
                return stages
            exchange.begin()
            with contextlib.suppress(summaries.Changed):
                site_experiment.fitted_by(experiment, exchange_stage)
                return on_first_process(heartbeat, exchange.conclude)
    except Refused as error:
        raise exchange.explain_mismatch(error) from None
    finally:
        if coordinator.is_first():
            exchange.end()
