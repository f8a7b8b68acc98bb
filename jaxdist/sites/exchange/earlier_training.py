"""Checks whether a site can continue an earlier training, whichever loop takes its local steps."""

import time
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

from jaxdist.algorithms.base import State
from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.sites.exchange import sketches
from jaxdist.sites.folder import agreement, fact_checks, rounds, transport
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.protocol.config import PATIENCE_SECONDS, ProtocolConfig, poll_intervals
from jaxdist.sites.settings import Joint, find_earlier_folder, read_keys
from jaxdist.storage import paths
from jaxdist.type_aliases import Log
from jaxdist.utils.policies import (
    EARLIER_TRAINING,
    FIRST_STEP,
    FIXED,
    MEANING,
    differences,
    other_sketches,
)

# The facts that say when a streaming site sends which fragment.
SCHEDULE = "period", "delay", "merge"
# The facts on which the form of the outer state depends.
OUTER_STATE = "algorithm", "parameters", "fragments"


def describe_origin(joint: Joint) -> dict[str, Any]:
    """The facts by which the sites make sure that they continue the same training at the same step."""
    if joint.continue_at is None:
        return {}
    facts: dict[str, Any] = {FIRST_STEP: joint.continue_at}
    folder = find_earlier_folder(joint)
    record = agreement.read(folder) if folder else {}
    if agreement.TRAINING in record:
        facts[EARLIER_TRAINING] = record[agreement.TRAINING]
    return facts


def check_folders(joint: Joint, earlier: Path, workdir: Path | None) -> None:
    """Rejects an earlier folder that belongs to no site, and new folders that are the old ones."""
    if workdir is not None and workdir.resolve() == earlier.resolve():
        raise Refused(f"continue_from={earlier} is also the new workdir: choose another workdir")
    if not paths.children(earlier):
        raise Refused(
            f"continue_from={earlier} is missing or empty: name the earlier workdir of this site"
        )
    if not agreement.read(earlier) or rounds.list_decided(Shared(earlier)):
        raise Refused(
            f"continue_from={earlier} is not the private folder of a site: name the workdir that this site "
            "had in the earlier training; a new site leaves it out"
        )
    if agreement.read(joint.root) and agreement.has_joined(joint.root, earlier):
        raise Refused(
            f"{joint.root} holds the training of {earlier}: give all sites a new shared folder"
        )


def check_step(joint: Joint, steps: Collection[int], advice: str) -> None:
    """Rejects a site that lacks the outer state of `continue_at`, unless another site has provided it.

    Args:
      steps: the steps of the outer states in the earlier folder.
      advice: says how to get that of the newest round.
    """
    if joint.continue_at in steps or (
        joint.continue_at and rounds.list_decided(Shared(joint.root))
    ):
        return
    if not steps:
        raise Refused(
            f"{joint.continue_from} has no outer state to continue from: {advice}; if it has "
            "finished no round, leave out continue_from and continue_at to start from scratch"
        )

    available = ", ".join(map(str, sorted(steps)[-20:]))
    noun = "steps" if len(steps) > 1 else "step"
    problem = f"{joint.continue_from} has the outer state of {noun} {available}"
    fixes = f"write such a step at all sites, as in continue_at={max(steps)}"
    if joint.continue_at:
        problem += f", and not of step {joint.continue_at}"
        fixes += ", or first start a site that has this one"
    else:
        problem = f"continue_at is missing, and {problem}"
    if joint.continue_at and joint.continue_at < max(steps):
        raise Refused(
            f"{problem}: {fixes}; docs/sites/changing_sites.md says how to keep more steps in future"
        )
    raise Refused(f"{problem}: {fixes}; for a newer one, {advice}")


def find_other_frozen(earlier: Path, state: State) -> list[str]:
    """The frozen arrays that differ from those of the earlier training. All processes call this."""
    facts = agreement.read_own_facts(earlier) if coordinator.is_first() else {}
    recorded = coordinator.broadcast_json("earlier frozen", facts.get(FIXED, {}))
    return other_sketches(recorded, sketches.sketch_untrained(state, is_initial=False))


def check_facts(earlier: Path, facts: Mapping[str, Any]) -> None:
    """Rejects a training in which the earlier weights would have another form or meaning."""
    old_facts = agreement.read_own_facts(earlier)
    for name in differences("sites", old_facts, facts):
        if name in OUTER_STATE or name.startswith(MEANING):
            raise Refused(
                f"the training of {earlier} had {name}={old_facts[name]!r:.200}, and this one has "
                f"{facts[name]!r:.200}: keep that as it was, or begin a new training at step 0"
            )


def loses_progress(earlier: Path, facts: Mapping[str, Any], config: ProtocolConfig) -> bool:
    """Whether a streaming site has to drop its unsent steps, which another schedule could send twice."""
    old_facts = agreement.read_own_facts(earlier)
    is_streaming = config.is_streaming or bool(old_facts.get("delay"))
    return is_streaming and any(old_facts.get(name) != facts[name] for name in SCHEDULE)


def describe_lost_progress(step: int) -> str:
    """The warning for `loses_progress`."""
    return (
        f"this site starts from the global model of step {step:,}, and loses up to a period of local steps "
        "that it had not sent, which need the same period, delay and merge, and a state of that very step"
    )


def await_opening(joint: Joint, log: Log, heartbeat: Callable[[], None]) -> None:
    """Lets a new site wait for one that has the earlier training, whose facts and inputs it adopts."""
    seconds = max(joint.deadline_seconds, PATIENCE_SECONDS)
    deadline = time.monotonic() + seconds
    keys = read_keys(joint)
    advice = (
        "if this site took part in the earlier training, start it with its earlier workdir as "
        "--continue-from (continue_from in Python)"
    )
    for attempt, pause in enumerate(poll_intervals(*transport.choose_pauses(joint.root))):
        if agreement.read(joint.root):
            facts = agreement.read_facts(joint.root, keys)
            fact_checks.check_first_step(joint.root, facts, joint.continue_at)
            if rounds.list_decided(Shared(joint.root)):
                return

        if time.monotonic() > deadline:
            raise Refused(
                f"no site has brought the earlier training to {joint.root} within {seconds:g} s: start one "
                f"with continue_from=, and then this one again; {advice}"
            )
        if not attempt:
            log(
                f"waiting up to {seconds:g} s for a site with continue_from= in {joint.root}; {advice}"
            )
        heartbeat()
        time.sleep(pause)
