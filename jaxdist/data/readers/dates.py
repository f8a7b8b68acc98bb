"""Dates in text, as people and spreadsheets write them in any country."""

import contextlib
import re
import unicodedata
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta, timezone
from typing import NamedTuple

# The beginnings of the months' names in Dutch, English, French, German, Italian, Portuguese and Spanish.
MONTHS = {
    1: "jan ene gen",
    2: "feb fev",
    3: "mar mrz mrt maa",
    4: "apr avr abr",
    5: "may mai mag mei",
    6: "jun juin giu",
    7: "jul juil lug",
    8: "aug aou ago",
    9: "sep set",
    10: "oct okt ott out",
    11: "nov",
    12: "dec dez dic des",
}
CLOCK = (
    r"(?:[T ,]+(?P<hour>\d{1,2}):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<part>\d{1,9}))?)?"
    r" ?(?P<half>[AaPp]\.?[Mm]\.?)?(?: ?(?P<zone>Z|UTC|[+-]\d\d:?\d\d))?)?"
)
WEEKDAY = r"(?:[^\W\d]{2,10}[.,]+ +)?"
YEAR_FIRST = re.compile(r"(\d{4})([-/.])(\d{1,2})\2(\d{1,2})" + CLOCK)
COMPACT = re.compile(r"((?:19|20)\d\d)()(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])")
YEAR_LAST = re.compile(r"(\d{1,2})([-/.]) ?(\d{1,2})\2 ?(\d{4}|\d\d)" + CLOCK)
DAY_NAMED = re.compile(
    WEEKDAY
    + r"(\d{1,2})(?:\.|st|nd|rd|th|er)?[- ]*(?:de )?([^\W\d]{3,10})\.?,?[- ]*(?:de )?(\d{4}|\d\d)"
    + CLOCK
)
MONTH_NAMED = re.compile(
    WEEKDAY + r"([^\W\d]{3,10})\.? (\d{1,2})(?:st|nd|rd|th)?,? (\d{4})" + CLOCK
)
HOURS = re.compile(r"(\d{1,3}):([0-5]\d)(?::([0-5]\d)(?:[.,]\d+)?)?")
MONTH = re.compile(
    r"(?P<year>(?:19|20)\d\d)-(?P<number>0[1-9]|1[0-2])"
    r"|(?:(?P<last>0?[1-9]|1[0-2])/|(?P<name>[^\W\d]{3,10})\.?[- ]+)(?P<end>(?:19|20)\d\d)"
)
SHORT_YEAR = re.compile(r"(\d\d)[-/.]\d\d[-/.](\d\d)(?!\d)")
EPOCH = datetime(1970, 1, 1)
# Spreadsheets read a two-digit year as one from 1930 to 2029.
FIRST_SHORT_YEAR = 30


class Day(NamedTuple):
    """A date in text, and what it may mean: days since 1970, with the time as a fraction.

    Attributes:
      day_first: its value if the day comes before the month; None if it is not a valid date then.
      month_first: its value if the month comes first.
    """

    day_first: float | None
    month_first: float | None


def day(text: str) -> Day | None:
    """Parses a date, a date with a time, a month, or a time as a fraction of a day; otherwise None.

    >>> day("2.1.1970 12:00"), day("Jan 31, 1970")
    (Day(day_first=1.5, month_first=1.5), Day(day_first=30.0, month_first=30.0))
    >>> day("01/02/1970"), day("12.5")
    (Day(day_first=31.0, month_first=1.0), None)
    """
    plain = unicodedata.normalize("NFKC", text).strip()
    if match := YEAR_FIRST.fullmatch(plain) or COMPACT.fullmatch(plain):
        value = _days(match, match[1], match[3], match[4])
        return None if value is None else Day(value, value)
    if match := YEAR_LAST.fullmatch(plain):
        first = _days(match, match[4], match[3], match[1])
        # With points as separators the day always comes first.
        last = first if match[2] == "." else _days(match, match[4], match[1], match[3])
        return None if first is None and last is None else Day(first, last)
    value = None
    if match := HOURS.fullmatch(plain):
        value = (int(match[1]) + int(match[2]) / 60 + int(match[3] or 0) / 3600) / 24
    elif match := DAY_NAMED.fullmatch(plain):
        value = _days(match, match[3], _month(match[2]), match[1])
    elif match := MONTH_NAMED.fullmatch(plain):
        value = _days(match, match[3], _month(match[1]), match[2])
    elif match := MONTH.fullmatch(plain):
        month = match["number"] or match["last"] or _month(match["name"])
        value = _days(match, match["year"] or match["end"], month, "1")
    return None if value is None else Day(value, value)


def short_years_first(texts: Sequence[str]) -> bool:
    """Whether dates such as 24-01-31 probably begin with the year, since years vary less than days.

    >>> short_years_first(["24-01-31", "24-01-05"]), short_years_first(["31-01-24", "05-01-24"])
    (True, False)
    """
    matches = [SHORT_YEAR.match(text) for text in texts]
    first, last = ({match[group] for match in matches if match} for group in (1, 2))
    return None not in matches and len(first) < len(last) and max(last, default="") <= "31"


def since_epoch(moment: datetime) -> float:
    """Days since 1970; a moment with a time zone is converted to UTC.

    >>> since_epoch(datetime(1970, 1, 2, 6))
    1.25
    """
    if moment.tzinfo is not None:
        moment = moment.astimezone(UTC).replace(tzinfo=None)
    return (moment - EPOCH) / timedelta(days=1)


def _month(name: str) -> int:
    """The number of a month by its name, in seven languages; 0: unknown."""
    letters = unicodedata.normalize("NFD", name.lower())
    plain = "".join(x for x in letters if not unicodedata.combining(x))
    starts = {start: month for month, names in MONTHS.items() for start in names.split()}
    return starts.get(plain[:4], starts.get(plain[:3], 0))


def _days(match: re.Match[str], year: str, month: str | int, day: str) -> float | None:
    of_year = int(year)
    if len(year) == 2:
        of_year += 1900 if of_year >= FIRST_SHORT_YEAR else 2000
    clock = match.groupdict()
    hour = int(clock.get("hour") or 0)
    if half := clock.get("half"):
        hour = hour % 12 + 12 * (half[0] in "pP")
    second = int(clock.get("second") or 0)
    part = int((clock.get("part") or "0")[:6].ljust(6, "0"))
    with contextlib.suppress(ValueError):
        moment = datetime(
            of_year, int(month), int(day), hour, int(clock.get("minute") or 0), second, part
        )
        return since_epoch(moment.replace(tzinfo=_zone(clock.get("zone"))))
    return None


def _zone(text: str | None) -> timezone | None:
    if not text:
        return None
    if text in ("Z", "UTC"):
        return UTC
    hours, minutes = int(text[1:3]), int(text[-2:])
    return timezone((1 if text[0] == "+" else -1) * timedelta(hours=hours, minutes=minutes))
