"""Compares the identity of a site with the record in the shared folder, and writes that record."""

import json
from pathlib import Path

from jaxdist.errors import Refused
from jaxdist.sites import consortium, protection
from jaxdist.sites.folder import agreement
from jaxdist.sites.key_files import NO_KEYS, Keys
from jaxdist.utils import policies
from jaxdist.utils.policies import (
    EARLIER_TRAINING,
    FIRST_STEP,
    FORMULA,
    LONGER,
    MEANING,
    MEMBER,
    NORM,
    SHAPES,
    Identity,
)

BLANK = {agreement.TRAINING, agreement.FORMAT}  # A training has these before it has any facts.
FIX = "start all sites with the same seed, the same files and the same --init-from"


def check(
    root: Path,
    facts: Identity,
    *,
    keys: Keys = NO_KEYS,
    is_member: bool = False,
    fix: str = FIX,
) -> Identity:
    """Rejects a site that differs from the training, and returns the recorded facts. Changes nothing.

    Args:
      is_member: whether the site belongs to the training already, and so may extend it.
      fix: what to suggest if the initial or the frozen arrays differ.
    """
    shared, recorded = agreement.load_training(root, keys)
    consortium.compare_terms(root, recorded, facts, is_member=is_member)
    protection.compare_privacy(root, recorded, facts)
    if "jobs" in recorded:
        check_first_step(root, recorded, facts.get(FIRST_STEP))
    if recorded.keys() <= BLANK:
        return recorded

    allowed = _list_allowed_changes(recorded, facts) if is_member else ()
    names = policies.differences("sites", recorded, facts, *allowed)
    if is_member and "steps" in names:
        raise Refused(
            f"the training in {root} has {recorded['steps']:,} steps now, and this site {facts['steps']:,}: "
            f"write steps={recorded['steps']}"
        )
    if EARLIER_TRAINING in names:
        raise Refused(
            f"the training in {root} continues another one than that in continue_from: name the workdir "
            "that this site had in the same training as the others, or choose another folder"
        )
    if names:
        raise Refused(_explain_differences(root, names, recorded, facts, fix))

    # Earlier releases recorded no meaning, and a training that has only a name has no facts yet.
    if "jobs" in recorded and not (shared.has_checkpoints or agreement.is_from_site_api(facts)):
        _check_declared(root, recorded, facts)
    return recorded


def check_first_step(root: Path, recorded: Identity, first_step: int | None) -> None:
    """Rejects a site that disagrees on the step at which the training continues another."""
    expected = recorded.get(FIRST_STEP)
    if expected == first_step:
        return
    if expected is None:
        raise Refused(
            f"the training in {root} began at step 0, and this site has continue_at={first_step}: give all "
            "sites that step, a new shared folder and a new workdir"
        )
    raise Refused(
        f"the training in {root} continues another at step {expected:,}: write continue_at={expected}, and "
        "continue_from= with the earlier workdir unless this site is new; for another step, give all sites a "
        "new shared folder and workdir"
    )


def record(
    root: Path,
    facts: Identity,
    *,
    keys: Keys = NO_KEYS,
    is_member: bool = False,
    fix: str = FIX,
) -> Identity:
    """Like `check`, but records the facts of the first site, and those that a member may change."""
    public_facts = {
        name: policies.digest_if_text(x) if name.startswith(MEANING) else x
        for name, x in facts.items()
    }
    agreement.create(root, keys, public_facts)
    recorded = check(root, facts, keys=keys, is_member=is_member, fix=fix)
    if agreement.is_from_site_api(recorded) and agreement.WORKERS in facts:
        agreement.open_folder(root, keys).create_json(agreement.LATE_RECORD, public_facts)
        recorded = check(root, facts, keys=keys, is_member=is_member, fix=fix)
    if not is_member:
        return recorded

    updated = _update_facts(recorded, public_facts)
    if json.dumps(updated) != json.dumps(recorded):
        agreement.replace(root, keys, updated)
    return updated


def _update_facts(recorded: Identity, facts: Identity) -> Identity:
    """The recorded facts with the changes that a member may make."""
    updated = dict(recorded)
    for name in recorded:
        if name in facts and policies.allows("sites", name, MEMBER):
            updated[name] = facts[name]
    if LONGER not in _list_allowed_changes(recorded, facts):
        return updated

    unaffected = {
        name: x for name, x in updated.items() if not policies.allows("sites", name, LONGER)
    }
    return {**facts, **unaffected}


def _list_allowed_changes(recorded: Identity, facts: Identity) -> tuple[str, ...]:
    is_longer = "steps" in recorded and facts.get("steps", 0) > recorded["steps"]
    return (MEMBER, LONGER) if is_longer else (MEMBER,)


def _explain_differences(
    root: Path, names: list[str], recorded: Identity, facts: Identity, fix: str
) -> str:
    """The error message for some differences. One in the arrays is reported alone."""
    policy = policies.policy_of("sites", names[0])
    recorded_value = recorded.get(names[0], {})
    own_value = facts.get(names[0], {})
    if names[0] == SHAPES:
        local = _describe_unmatched_arrays(own_value, recorded_value)
        remote = _describe_unmatched_arrays(recorded_value, own_value)
        return (
            f"this site has {local} where the first site in {root} has {remote}: expected the same names, "
            "shapes and dtypes; give all sites the same model, with the same frozen= and mutable=, or "
            "begin a new training in a new shared folder and workdir"
        )

    if policy.label and policy.differs:
        if names[0] == NORM:
            details = f"of norm {own_value:.4g} and {recorded_value:.4g}"
        else:
            details = _abbreviate(policy.differs(recorded_value, own_value), 3)
        return f"this site {policy.label} than the first site in {root} ({details}): {fix}"

    if names[0] == agreement.WORKERS and "jobs" not in names:  # Other facts depend on it.
        return (
            f"the other sites in {root} train another experiment "
            f"({_describe_difference(names[0], recorded, facts)}): each site needs equally many workers; "
            f"write workers={recorded_value} at this site, which counts those of all sites"
        )

    details = _abbreviate([_describe_difference(name, recorded, facts) for name in names], 5)
    return (
        f"the other sites in {root} train another experiment ({details}): start all sites from the "
        "same config, or choose another folder"
    )


def _describe_unmatched_arrays(types: dict[str, str], other_types: dict[str, str]) -> str:
    unmatched = [f"{name} {kind}" for name, kind in types.items() if other_types.get(name) != kind]
    return _abbreviate(unmatched, 1) or "nothing"


def _describe_difference(name: str, recorded: Identity, facts: Identity) -> str:
    if name.startswith(FORMULA):  # Its digest would tell the user nothing.
        return name.partition(",")[0]
    if name.startswith(MEANING) and recorded[name].startswith("checksum"):
        return f"{name}: another value there, and {facts[name]} here"
    label = "sites" if name == "jobs" else name
    return f"{label}={recorded.get(name)!r} there and {facts.get(name)!r} here"


def _abbreviate(texts: list[str], limit: int) -> str:
    shown = ", ".join(texts[:limit])
    return f"{shown} and {len(texts) - limit} more" if len(texts) > limit else shown


def _list_unmatched_meanings(facts: Identity, other: Identity) -> list[str]:
    unmatched = [name for name in facts if name.startswith(MEANING) and name not in other]
    return [name.removeprefix(MEANING) for name in unmatched]


def _check_declared(root: Path, recorded: Identity, facts: Identity) -> None:
    """Rejects an entry of `Task.meaning` that only one side has, because it cannot be compared."""
    only_there = _list_unmatched_meanings(recorded, facts)
    only_here = _list_unmatched_meanings(facts, recorded)
    problems = []
    if only_there:
        problems.append(f"only the other sites declare {_abbreviate(only_there, 5)}")
    if only_here and not agreement.is_from_site_api(recorded):
        problems.append(f"only this site declares {_abbreviate(only_here, 5)}")
    if problems:
        raise Refused(
            f"the meaning of the task cannot be compared with that in {root} ({'; '.join(problems)}): write "
            "the same names in Task.meaning at all sites"
        )
