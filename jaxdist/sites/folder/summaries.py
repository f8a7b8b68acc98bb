"""Lets sites fit one encoding of their inputs to summaries that they exchange through the shared folder.

A site writes its summaries to inputs/J, stage by stage, and waits up to the deadline for the other sites'
summaries, of which it needs as many as a round does. The first site that gets through all stages writes the
summaries that it has used to inputs/agreed. From then on every site fits its encoding to that file, including
a site that joins later, which then shares no summaries of its own.
"""

import contextlib
import hashlib
import json
import time
from collections.abc import Callable
from typing import Any

from jaxdist.errors import Refused, SitesMissing
from jaxdist.processes.lifecycle import exits
from jaxdist.sites.folder import presence, transport
from jaxdist.sites.folder.shared_folder import Invalid, Shared
from jaxdist.sites.protocol.config import poll_intervals
from jaxdist.sites.protocol.open_round import QUIET_SECONDS
from jaxdist.sites.protocol.round_logger import format_sites
from jaxdist.sites.settings import Agreed, Joint
from jaxdist.storage import paths
from jaxdist.type_aliases import Log

INPUTS = "inputs"
AGREED = f"{INPUTS}/agreed"
# The minimum time that each later stage waits for a site that has begun the exchange.
LEAST_SECONDS = 60.0


class Changed(Exception):
    """The set of sites has changed, or they have agreed already, so this site starts the exchange again."""


def read_agreed(shared: Shared) -> Agreed | None:
    """The summaries on which the sites have agreed; None if they have not yet."""
    try:
        return shared.read_json(AGREED)
    except Invalid as error:
        raise Invalid(
            f"{error}: remove it and start a site that has trained already, or choose another folder"
        ) from None


class Exchange:
    """One site's side of the exchange of summaries.

    Attributes:
      used: the summaries of the stages so far.
    """

    def __init__(
        self,
        shared: Shared,
        joint: Joint,
        *,
        min_sites: int = 1,
        log: Log = lambda line: None,
        pause: Callable[[float], None] = time.sleep,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.used: Agreed = {}
        self._shared = shared
        self._joint = joint
        self._min_sites = min_sites
        self._log = log
        self._pause = pause
        self._clock = clock
        self._written: dict[str, Any] = {}
        self._others = {*range(joint.sites)} - {joint.site}
        self._logged_sites: set[int] = set()
        self._began = clock()

    def begin(self) -> None:
        """Forgets the stages so far."""
        self.used = {}
        self._written = {}

    def run_stage(self, name: str, value: Any) -> dict[str, Any]:
        """Sends this site's summary for a stage, and returns the summary of each site by its number.

        Raises:
          Changed: call `begin`, and repeat all stages.
          SitesMissing: fewer than `min_sites` sites have come by the deadline.
        """
        # A summary depends on the earlier stages, so it counts only for sites that got the same results from
        # them.
        basis = hashlib.sha256(json.dumps(self.used).encode()).hexdigest()
        self._written[name] = [basis, value]
        self._shared.write_json(f"{INPUTS}/{self._joint.site}", self._written)

        began = self._began
        seconds = self._joint.deadline_seconds
        if self.used:
            began = self._clock()
            seconds = max(seconds, LEAST_SECONDS)
        pauses = poll_intervals(*transport.choose_pauses(self._shared.root))
        has_logged = False
        while True:
            summaries, missing = self._poll_stage(name, basis)
            waited = self._clock() - began
            if not missing or waited >= seconds:
                break
            if waited >= QUIET_SECONDS and not has_logged:
                has_logged = True
                self._log(
                    f"waiting for {format_sites(missing)}, up to {seconds:g} s, for a summary of the inputs"
                )
            self._pause(next(pauses))

        if missing and self.used:  # The earlier stages include a site that has dropped out.
            self._others -= missing
            raise Changed
        if len(summaries) < self._min_sites:
            absent = {*range(self._joint.sites)} - set(map(int, summaries))
            error = SitesMissing(
                f"the encoding of the inputs needs min_sites={self._min_sites}, and {format_sites(absent)} "
                f"did not come within {waited:.0f} s: start the missing sites, and this one again; to train "
                "without them, write a smaller min_sites"
            )
            exits.raise_in_script(error)
        self.used[name] = summaries
        return summaries

    def _poll_stage(self, name: str, basis: str) -> tuple[dict[str, Any], set[int]]:
        """The summaries of a stage so far, and the sites that are missing; raises `Changed`."""
        first_stage = next(iter(self.used), name)
        first_summaries = {}
        summaries = {}
        for site in sorted({*self._others, self._joint.site}):
            stages = self._read(site)
            if first_stage in stages:
                _, first_summaries[str(site)] = stages[first_stage]
            site_basis, summary = stages.get(name, ("", None))
            if site_basis == basis:
                summaries[str(site)] = summary

        if read_agreed(self._shared) is not None:
            raise Changed
        if self.used and first_summaries != self.used[first_stage]:
            raise Changed
        expected = set(map(int, first_summaries)) if self.used else self._others
        return summaries, expected - set(map(int, summaries))

    def conclude(self) -> Agreed:
        """Proposes the summaries that this site has used, and returns whichever proposal came first."""
        self._shared.create_json(AGREED, self.used)
        return read_agreed(self._shared) or self.used

    def explain_mismatch(self, error: Refused) -> Refused:
        """Returns the error for mismatched summaries, after giving the other sites time to see it too."""
        root = self._shared.root
        senders = {int(site) for stage in self.used.values() for site in stage}
        if senders <= {self._joint.site} or isinstance(error, SitesMissing):
            return error

        _, longest_pause = transport.choose_pauses(root)
        self._pause(2 * longest_pause)
        if not paths.is_remote(root):
            return error
        folder = self._shared.path(INPUTS)
        return Refused(f"{error}; if a site has been stopped, remove its summary from {folder}")

    def end(self) -> None:
        """Removes this site's summaries, so that a later attempt does not read stale ones."""
        with contextlib.suppress(OSError):
            paths.unlink(self._shared.path(f"{INPUTS}/{self._joint.site}"), missing_ok=True)

    def _read(self, site: int) -> dict[str, Any]:
        if site == self._joint.site:
            return json.loads(json.dumps(self._written))
        if presence.has_died(self._shared.root, site):  # The site may come back with other files.
            return {}
        try:
            stages = self._shared.read_json(f"{INPUTS}/{site}")
        except Invalid as error:
            if site not in self._logged_sites:
                self._logged_sites.add(site)
                self._log(f"the summary of site {site} is ignored: {error}")
            return {}
        return stages if isinstance(stages, dict) else {}
