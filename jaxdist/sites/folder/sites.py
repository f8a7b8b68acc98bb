"""Compares the identity of a site with the record in the shared folder, and writes that record."""

import json
from pathlib import Path

from jaxdist.errors import Refused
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
    shared, known = agreement.opened(root, keys)
    if "jobs" in known:
        check_first_step(root, known, facts.get(FIRST_STEP))
    allowed = _of_member(known, facts) if is_member else ()
    names = policies.differences("sites", known, facts, *allowed) if known.keys() - BLANK else []
    if is_member and "steps" in names:
        raise Refused(
            f"the training in {root} has {known['steps']:,} steps now, and this site {facts['steps']:,}: "
            f"write steps={known['steps']}"
        )
    if EARLIER_TRAINING in names:
        raise Refused(
            f"the training in {root} continues another one than that in continue_from: name the workdir "
            "that this site had in the same training as the others, or choose another folder"
        )
    if names:
        raise Refused(_problem(root, names, known, facts, fix))
    # Earlier releases recorded no meaning, and a training that has only a name has no facts yet.
    if "jobs" in known and not (shared.has_checkpoints or agreement.is_of_loop(facts)):
        _check_declared(root, known, facts)
    return known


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
    agreement.create(root, keys, facts)
    known = check(root, facts, keys=keys, is_member=is_member, fix=fix)
    if agreement.is_of_loop(known) and agreement.WORKERS in facts:
        agreement.opened(root, keys)[0].create_json(agreement.LATE_RECORD, facts)
        known = check(root, facts, keys=keys, is_member=is_member, fix=fix)
    if not is_member:
        return known
    new = {
        name: facts.get(name, x) if policies.allows("sites", name, MEMBER) else x
        for name, x in known.items()
    }
    if LONGER in _of_member(known, facts):
        new = {**facts} | {x: new[x] for x in new if not policies.allows("sites", x, LONGER)}
    if json.dumps(new) != json.dumps(known):
        agreement.replace(root, keys, new)
    return new


def _of_member(known: Identity, facts: Identity) -> tuple[str, ...]:
    is_longer = "steps" in known and facts.get("steps", 0) > known["steps"]
    return (MEMBER, LONGER) if is_longer else (MEMBER,)


def _problem(root: Path, names: list[str], known: Identity, facts: Identity, fix: str) -> str:
    """The error message for some differences. One in the arrays is reported alone."""
    policy, then, now = (
        policies.policy_of("sites", names[0]),
        known.get(names[0], {}),
        facts.get(names[0], {}),
    )
    if names[0] == SHAPES:
        local, remote = (
            _some([f"{k} {x}" for k, x in a.items() if b.get(k) != x], 1) or "nothing"
            for a, b in ((now, then), (then, now))
        )
        return (
            f"this site has {local} where the first site in {root} has {remote}: expected the same names, "
            "shapes and dtypes; give all sites the same model, with the same frozen= and mutable=, or "
            "begin a new training in a new shared folder and workdir"
        )
    if policy.label and policy.differs:
        is_norm = names[0] == NORM
        what = [f"of norm {now:.4g} and {then:.4g}"] if is_norm else policy.differs(then, now)
        return f"this site {policy.label} than the first site in {root} ({_some(what, 3)}): {fix}"
    each = [
        x.partition(",")[0]
        if x.startswith(FORMULA)
        else f"{'sites' if x == 'jobs' else x}={known.get(x)!r} there and {facts.get(x)!r} here"
        for x in names
    ]
    return (
        f"the other sites in {root} train another experiment ({_some(each, 5)}): start all sites from the "
        "same config, or choose another folder"
    )


def _some(texts: list[str], most: int) -> str:
    return ", ".join(texts[:most]) + f" and {len(texts) - most} more" * (len(texts) > most)


def _check_declared(root: Path, known: Identity, facts: Identity) -> None:
    """Rejects an entry of `Task.meaning` that only one side has, because it cannot be compared."""
    sides = (
        ("only the other sites declare", known, facts),
        ("only this site declares", facts, known),
    )
    problems = []
    for side, mine, other in sides[: 1 if agreement.is_of_loop(known) else 2]:
        if names := [x[len(MEANING) :] for x in mine if x.startswith(MEANING) and x not in other]:
            problems.append(f"{side} {_some(names, 5)}")
    if problems:
        raise Refused(
            f"the meaning of the task cannot be compared with that in {root} ({'; '.join(problems)}): write "
            "the same names in Task.meaning at all sites"
        )
