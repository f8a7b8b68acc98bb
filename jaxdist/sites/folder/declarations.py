"""What the sites say about their differential privacy. Nobody can check that a site does as it says."""

import contextlib
from typing import NamedTuple

from jaxdist.sites.folder.shared_folder import Invalid, Shared
from jaxdist.sites.protocol.requests import DECLARATIONS, JOINED
from jaxdist.storage import paths, transfers

READS_AT_ONCE = 16


class Guarantee(NamedTuple):
    """The most that a site spends in a training."""

    epsilon: float
    delta: float

    def __str__(self) -> str:
        return f"epsilon {self.epsilon:g}, delta {self.delta:g}"


def declare(shared: Shared, site: int, guarantee: Guarantee | None) -> None:
    """Says that a site has joined, and publishes its guarantee or withdraws that of an earlier start."""
    name = f"{DECLARATIONS}/{site}"
    if guarantee is not None:
        shared.write_json(name, guarantee._asdict())
    elif site in shared.list_numbers(DECLARATIONS):
        paths.unlink(shared.path(name), missing_ok=True)
    shared.write_json(f"{JOINED}/{site}", {})


def read_guarantees(shared: Shared) -> dict[int, Guarantee]:
    """The guarantee of each site that has a valid declaration."""
    guarantees = {}

    def read_guarantee(site: int) -> None:
        with contextlib.suppress(Invalid, KeyError, TypeError, ValueError):
            fields = shared.read_json(f"{DECLARATIONS}/{site}")
            guarantees[site] = Guarantee(float(fields["epsilon"]), float(fields["delta"]))

    transfers.for_each(read_guarantee, shared.list_numbers(DECLARATIONS), at_once=READS_AT_ONCE)
    return dict(sorted(guarantees.items()))
