"""Counts the records that cannot be used, up to the number that the user allows to be skipped."""

from collections.abc import Sequence

from jaxdist.errors import Refused
from jaxdist.utils.arguments import is_count

SHOWN = 5
# Reading continues for this many bad records past the allowed number, so that one error counts them all.
LOOKAHEAD = 1000


class BadRecords:
    """The records of one pass over a source that cannot be used.

    Attributes:
      allowed: the argument `skip_bad_records`.
      count: how many have been found.
      shown: the places of the first ones, each with its reason.
      has_usable: whether another record could be used. If none can, skipping is no fix.
    """

    def __init__(self, allowed: int) -> None:
        if not is_count(allowed, least=0):
            raise Refused(
                f"skip_bad_records={allowed!r}: expected the most records to skip; write skip_bad_records=10"
            )
        self.allowed = allowed
        self.count = 0
        self.has_usable = False
        self.shown: list[Sequence[str]] = []

    def add(self, place: str, reason: str) -> None:
        """Counts a record, and gives up if there are far too many."""
        self.extend(1, [(place, reason)])

    def extend(self, count: int, shown: Sequence[Sequence[str]]) -> None:
        """Like `add`, for the attributes of a later part of the source."""
        self.count += count
        self.shown.extend(shown[: SHOWN - len(self.shown)])
        if self.count > self.allowed + LOOKAHEAD:
            self._check_any_usable()
            raise Refused(
                f"{self.describe()}. At least {self.count:,} records cannot be used: correct them, or allow "
                "more with skip_bad_records"
            )

    def check(self) -> None:
        """Raises an error at the end of a pass if too many records are bad."""
        self._check_any_usable()
        if self.count > self.allowed:
            records = "this record" if self.count == 1 else f"these {self.count:,} records"
            raise Refused(
                f"{self.describe()}. To skip {records}, write skip_bad_records={self.count}"
            )

    def describe(self) -> str:
        """The places of the first records, and what is wrong with them."""
        places_by_reason: dict[str, list[str]] = {}
        for place, reason in self.shown:
            places_by_reason.setdefault(reason, []).append(place)
        parts = [f"{', '.join(places)}: {reason}" for reason, places in places_by_reason.items()]
        if self.count > SHOWN:
            parts.append(f"and {self.count - SHOWN:,} more")
        return " | ".join(parts)

    def _check_any_usable(self) -> None:
        if self.count and not self.has_usable:
            place, reason = self.shown[0]
            raise Refused(f"{place}: {reason}")
