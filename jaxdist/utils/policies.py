"""Compares two identities, by the table of what may differ between starts, processes and sites.

An identity is a dict of named facts, each a JSON value or a digest. The folders of runs and of sites store
these dicts, so a name never changes. A fact without a row of its own follows the row "*".
"""

import hashlib
import math
import operator
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, Literal, NamedTuple

Identity = Mapping[str, Any]
Kind = Literal["fingerprint", "processes", "sites"]

# The circumstances in which a fact may differ.
LONGER = "the run has more steps, on which a schedule may depend"
UPGRADED = "the versions of Python or of the libraries have changed"
MEMBER = "the site belongs to the training already"
UNFINISHED = "the run will take further steps, and is then evaluated again"
UNSEEDED = "the values differ at every start, because they have no seed"

# Names of the facts of sites. The first three are prefixes.
NUMBERS, FORMULA = "numbers in the optimizers", "another formula or hyperparameter in the "
MEANING, PROBE, STOP = "the task's ", "model on made-up inputs", "stopping criterion"
SHAPES, FIXED, MODEL = "shapes", "frozen and plain arrays", "initial model"
NORM, INITIAL = "norm", "initial arrays"
FIRST_STEP = "continue_at"
EARLIER_TRAINING = "earlier training"
TERMS = "consortium file"
PRIVACY = "differential privacy"
ALL_BY_DEFAULT = "all sites by default"


class Policy(NamedTuple):
    """How a fact is compared.

    Attributes:
      label: what a message says in place of the two values.
      may_differ: the circumstances in which a difference is accepted.
      differs: `differs(then, now)` is true, or lists the differing arrays; None skips the fact.
      is_required: whether it is a difference if only one side has the fact.
    """

    label: str = ""
    may_differ: tuple[str, ...] = ()
    differs: Callable[[Any, Any], Any] | None = operator.ne
    is_required: bool = False


def other_sketches(then: Identity, now: Identity, *, tolerance: float = 1e-4) -> list[str]:
    """The arrays of both sides whose sketches differ by more than a fraction of their norm.

    >>> other_sketches({"a": [1, 2, 0.5], "b": [1, 2, 0.5]}, {"a": [1, 2, 0.50001], "b": [1, 2, 0.6]})
    ['b']
    """

    def is_same(first: Sequence[float], second: Sequence[float]) -> bool:
        (scale, norm, *_), rest = first, zip(first[1:], second[1:], strict=True)
        is_near = all(abs(a - b) <= tolerance * norm for a, b in rest)
        return is_near and math.isclose(scale, second[0], rel_tol=tolerance)

    return [name for name in now if name in then and not is_same(then[name], now[name])]


def _other_projections(then: Any, now: Any) -> bool:
    """Random initial parameters differ in their last bits between kinds of processors."""
    if isinstance(then, list) and isinstance(now, list) and len(then) == len(now):
        return not math.dist(then, now) <= 1e-5 * now[0]
    return then != now


def digest_if_text(text: str) -> str:
    """What a site records of a JSON value: a checksum, if it has any text.

    >>> digest_if_text('["benign", "malignant"]'), digest_if_text("[0.5, 2]")
    ('checksum ...', '[0.5, 2]')
    """
    if '"' not in text:
        return text
    return f"checksum {hashlib.sha256(text.encode(errors='surrogatepass')).hexdigest()[:16]}"


_START = Policy("begins with other parameters", differs=partial(other_sketches, tolerance=1e-2))

# The first pattern that matches a name applies. Differences are reported in this order.
POLICIES: dict[Kind, dict[str, Policy]] = {
    "fingerprint": {
        "step": Policy("the training step", (UPGRADED,)),
        "readout": Policy("the readout", (UPGRADED,)),
        "parameters": Policy("the initial parameters", (UPGRADED, UNSEEDED), _other_projections),
        "initial_state": Policy("the initial state of the optimizer", (UPGRADED, UNSEEDED)),
        "start": Policy("the optimizer state, the step or the EMA of jd.Start"),
        "hyperparameters": Policy("the injected hyperparameters"),
        "batch*": Policy("the first batch"),
        "examples": Policy("the training data"),
        "all_examples": Policy("the training data"),
        "data": Policy("the training data"),
        "stream": Policy("the code of the stream", (UPGRADED,)),
        "stop": Policy("the stopping criterion", (UPGRADED,)),
        "evaluations": Policy("the evaluations", (UPGRADED, UNFINISHED)),
        "evaluation_data": Policy("the data of the evaluations", (UNFINISHED,)),
        "all_evaluation_data": Policy("the data of the evaluations", (UNFINISHED,)),
        "evaluation_settings": Policy("the evaluations", (UPGRADED, UNFINISHED)),
        "evaluation_sizes": Policy("the data of the evaluations", (UPGRADED, UNFINISHED)),
        "*": Policy(differs=None),  # Versions and constants only explain a difference.
    },
    "processes": {"*": Policy(is_required=True)},
    "sites": {
        "workers": Policy(),  # The sketches of the parameters depend on it.
        SHAPES: Policy(),
        INITIAL: _START,
        MODEL: _START,
        NORM: _START._replace(differs=lambda a, b: not math.isclose(a, b, rel_tol=1e-3)),
        FIXED: Policy("has other frozen weights or constants", differs=other_sketches),
        "steps": Policy(may_differ=(LONGER,)),
        # Release 0.2.0 recorded NaN among these numbers, which left them unsorted.
        f"{NUMBERS}*": Policy("", (LONGER,), lambda a, b: any(x == x for x in {*a} ^ {*b})),
        f"{FORMULA}*": Policy(may_differ=(LONGER,)),
        f"{MEANING}*": Policy(differs=lambda then, now: then not in (now, digest_if_text(now))),
        "min_sites": Policy(may_differ=(MEMBER,)),
        "keep.best": Policy(may_differ=(MEMBER,)),
        TERMS: Policy(may_differ=(MEMBER,), differs=None),  # `sites/consortium.py` compares them.
        # These may differ on purpose, which `run/sites/registration.py` decides.
        PROBE: Policy(differs=None),
        STOP: Policy(differs=None),
        "*": Policy(),
    },
}


def policy_of(kind: Kind, name: str) -> Policy:
    """The row of the table for a fact."""
    return next(x for pattern, x in POLICIES[kind].items() if fnmatchcase(name, pattern))


def allows(kind: Kind, name: str, *circumstances: str) -> bool:
    """Whether a fact may differ in one of these circumstances."""
    return any(x in policy_of(kind, name).may_differ for x in circumstances)


def differences(kind: Kind, then: Identity, now: Identity, *circumstances: str) -> list[str]:
    """The names of the facts that differ, although they may not in these circumstances.

    >>> then, now = {"steps": 10, "seed": 0}, {"steps": 20, "seed": 1, "new": 1}
    >>> differences("sites", then, now, LONGER), differences("processes", then, now)
    (['seed'], ['steps', 'seed', 'new'])
    """
    names, left = [], {**now, **then}
    for pattern, policy in POLICIES[kind].items():
        for name in [x for x in left if fnmatchcase(x, pattern)]:
            del left[name]
            is_known = policy.is_required or (name in then and name in now)
            if is_known and policy.differs and policy.differs(then.get(name), now.get(name)):
                names.append(name)
    return [x for x in names if not allows(kind, x, *circumstances)]
