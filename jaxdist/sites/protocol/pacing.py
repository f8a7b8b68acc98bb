"""How long a site trains in a timed round, so that all arrive together without a common clock."""

import math

from jaxdist.sites.protocol.config import ProtocolConfig
from jaxdist.sites.protocol.records import Round

# However long messages take, a site trains for at least this fraction of a round.
LEAST_PART = 0.5
# The last round is planned this many times longer than the fastest site needs, so that no further round
# follows.
SPARE = 1.25


class Pacing:
    """Bounds the start time of the current round on this site's own clock.

    A round begins when the previous one is decided. A site knows only an earliest and a latest time for that.
    It sends its update one round's length after the earliest, and waits for the others until one round's
    length after the latest. So a site that was late arrives early once, sees the next decision, and is in
    sync again.

    Attributes:
      due: when the round ends at the latest.
    """

    def __init__(self, config: ProtocolConfig) -> None:
        self.due = 0.0
        self._earliest = -math.inf
        self._was_seen = False  # Whether this site saw the previous round while it was open.
        self._seconds = config.round_seconds or 0.0
        self._steps = config.steps

    def note(self, now: float, *, open_at: float = -math.inf) -> None:
        """Notes that a round is decided now, and when it was last seen undecided."""
        is_seen = open_at > -math.inf
        if self._was_seen and not is_seen:
            # A round that did not wait for this site took its whole time.
            open_at = min(self._earliest + self._seconds, now)
        self._earliest = open_at
        self._was_seen = is_seen
        self.due = now + self._seconds

    def seconds_left(self, now: float, before: Round) -> float:
        """The seconds for the local steps of the round that follows a record."""
        if not before.sites or before.is_opening:  # The first round begins when this site does.
            return self._seconds

        seconds = self._seconds
        steps_per_round = max((update.steps for update in before.deliveries), default=0)
        if steps_per_round:
            steps_left = self._steps - before.step
            seconds *= min(SPARE * steps_left / steps_per_round, 1.0)
        return max(seconds - (now - self._earliest), LEAST_PART * seconds)
