"""Follows the weight of a site's updates, and warns if it is far below the site's share of the work."""

from jaxdist.joint import totals
from jaxdist.joint.rounds import Round
from jaxdist.joint.settings import Joint
from jaxdist.type_aliases import Log

# The warning needs this many updates of the site, or fewer at the end of a training.
UPDATES, FEWEST_UPDATES = 8, 3
FAIR = 2 / 3  # A site's weight should be at least this fraction of its share of the work.


class SiteShare:
    """Tracks the weight of this site since the round `before`, which is None if it is no longer stored."""

    def __init__(self, joint: Joint, before: Round | None, log: Log) -> None:
        self._joint, self._say = joint, log
        self._now = self._judged = before and totals.from_json(before.totals, joint.jobs)
        self._reported = self._weight()
        self._has_warned = False

    def reach(self, chosen: Round, *, is_last: bool) -> None:
        """Notes the newest round that this site has taken."""
        job, now = self._joint.job, totals.from_json(chosen.totals, self._joint.jobs)
        if self._judged is None:
            self._judged, self._reported = now, now[job].weight
        self._now, then = now, self._judged[job]
        updates = now[job].updates - then.updates
        if self._joint.is_lockstep or updates < (FEWEST_UPDATES if is_last else UPDATES):
            return
        weight, work = totals.shares(now, job, self._judged)
        self._judged, late = now, now[job].late - then.late
        # If no update was late, the others have only gained the weight of the rounds that this site missed.
        if late and weight < FAIR * work and not self._has_warned:
            self._has_warned = True
            self._say(
                f"warning: this site does {work:.0%} of the work and has {weight:.0%} of the weight, because "
                f"{late} of its last {updates} updates were late; {self._remedy()}"
            )

    def gained(self) -> float:
        """The weight that this site's updates, on time or late, have received since the last call."""
        before, self._reported = self._reported, self._weight()
        return round(max(self._reported - before, 0.0), 4)

    def _weight(self) -> float:
        return self._now[self._joint.job].weight if self._now else 0.0

    def _remedy(self) -> str:
        if (seconds := self._joint.round_seconds) is None:
            return "write round_seconds=60 at all sites, so that each takes as many steps as it can"
        return (
            f"a round of {seconds:g} s is too short for its steps and its link: write "
            f"round_seconds={4 * seconds:g} or more at all sites"
        )
