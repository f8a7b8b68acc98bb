"""For every algorithm of the catalogue: its arguments, those of its reference, and its branches."""

import pytest

from cases import asynchronous, compressed, decentralized, local_updates, synchronous
from cases.base import Case as Case
from cases.base import flat as flat
from cases.base import loss as loss
from cases.base import over as over
from cases.base import recurrent_loss as recurrent_loss
from cases.base import start as start

FAMILIES = [
    module.CASES for module in (synchronous, local_updates, decentralized, asynchronous, compressed)
]
CASES: dict[str, dict[str, Case]] = {
    k: by_label for family in FAMILIES for k, by_label in family.items()
}

ALL = [(name, label) for name, cases in CASES.items() for label in cases]
# One case a method.
FIRST = [(name, next(iter(cases))) for name, cases in CASES.items()]
# One method a family.
FIRST_OF_FAMILIES = [case for case in FIRST if case[0] in {next(iter(cases)) for cases in FAMILIES}]


def case(name: str, label: str) -> Case:
    """The case of that name."""
    return CASES[name][label]


def by_default(these, those=()):
    """Parameters: these by default, those that are not among them in the slow lane."""
    others = [case for case in those if case not in these]
    return pytest.mark.parametrize(("name", "label"), sample([*these, *others], these))


def sample(names, default=None):
    """Parameters that are all `slow`, except for those of `default`, or else the first."""
    names = [*names]
    if default is None:
        default = names[:1]
    assert all(name in names for name in default), f"{default} are not all among {names}"
    return [
        pytest.param(
            *(name if isinstance(name, tuple) else [name]),
            marks=() if name in default else pytest.mark.slow,
        )
        for name in names
    ]


def one_in(count, names):
    """Parameters: one in so many by default, the others in the slow lane."""
    return sample(names, [*names][::count])
