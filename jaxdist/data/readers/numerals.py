"""Numbers in text, as people and spreadsheets write them in any country."""

import re
import unicodedata
from typing import NamedTuple

# Thousands separators: a space, an apostrophe, and whichever of comma and point is not the decimal mark.
THOUSANDS = r"[1-9]\d{{0,2}}(?:([ '’{other}])\d{{3}})(?:\1\d{{3}})*"
INDIAN = r"[1-9]\d?(?:,\d\d)+,\d{3}"  # 12,34,567
AMOUNT = r"(?:(?:{grouped}|\d+)(?:{mark}\d*)?|{mark}\d+)(?:[eE][+-]?\d+)?"
NUMBER = {
    ".": re.compile(AMOUNT.format(grouped=f"{THOUSANDS.format(other=',')}|{INDIAN}", mark=r"\.")),
    ",": re.compile(AMOUNT.format(grouped=THOUSANDS.format(other="."), mark=",")),
}
CURRENCIES = (
    "AUD BRL CAD CHF CNY CZK DKK EUR GBP HKD HUF INR JPY KRW MXN NOK NZD PLN RUB SEK SGD TRY USD ZAR "
    "Fr Ft Kč Kr R Rs kr zł"
)
SIGNS = r"(?:[A-Z]{1,2}\$|[$¢£¥€₡₦₩₪₫₱₲₴₵₸₹₺₼₽₾฿])"
PARTS = re.compile(
    rf"(?P<sign>[+-]?) ?(?P<before>{SIGNS}|(?:{CURRENCIES.replace(' ', '|')})\.?(?=[ \d]))? ?(?P<inner>[+-]?)"
    r"(?P<amount>[\d.,](?:[\d.,'’ ]*[\d.,])?(?:[eE][+-]?\d+)?) ?"
    r"(?P<after>[^\d\s.,'’()+-][^\d]{0,11})?(?P<last>-?)"
)
PERCENT = "%"


class Numeral(NamedTuple):
    """A number in text, and what it may mean.

    Attributes:
      point: its value if the decimal mark is a point; None if it is not a number then.
      comma: its value if the decimal mark is a comma.
      unit: its unit, such as € or months; empty if there is none.
    """

    point: float | None
    comma: float | None
    unit: str = ""


def numeral(text: str) -> Numeral | None:
    """Parses a number with its sign, thousands separators, exponent and unit; None if it is not one.

    An amount in parentheses is negative, and 12 % is 0.12.

    >>> numeral("1,234.50"), numeral("1.234")
    (Numeral(point=1234.5, comma=None, unit=''), Numeral(point=1.234, comma=1234.0, unit=''))
    >>> numeral("1 234,5 €"), numeral("(12%)"), numeral("A12"), numeral("12:30")
    (Numeral(point=None, comma=1234.5, unit='€'), Numeral(point=-0.12, comma=-0.12, unit='%'), None, None)
    """
    plain = unicodedata.normalize("NFKC", text).replace("−", "-").strip()
    negative = plain.startswith("(") and plain.endswith(")")
    parts = PARTS.fullmatch(plain[1:-1] if negative else plain)
    if parts is None:
        return None
    signs = parts["sign"] + parts["inner"] + parts["last"]
    if len(signs) + negative > 1:
        return None
    unit = " ".join(x.strip() for x in (parts["before"], parts["after"]) if x)
    values = [_value(parts["amount"], mark) for mark in NUMBER]
    if values == [None, None]:
        return None
    sign, whole = -1 if negative or signs == "-" else 1, 100 if unit == PERCENT else 1
    point, comma = (None if value is None else sign * value / whole for value in values)
    return Numeral(point, comma, unit)


def _value(amount: str, mark: str) -> float | None:
    """The value of an amount with this decimal mark."""
    if not NUMBER[mark].fullmatch(amount):
        return None
    for other in {",", ".", " ", "'", "’"} - {mark}:
        amount = amount.replace(other, "")
    return float(amount.replace(mark, "."))
