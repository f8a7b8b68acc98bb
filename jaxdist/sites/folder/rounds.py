"""Stores the records of rounds as JSON, in a form that earlier and later releases read too."""

from collections.abc import Mapping
from typing import Any

from jaxdist.errors import Refused
from jaxdist.sites.folder.shared_folder import Invalid, Shared
from jaxdist.sites.protocol.records import CountedUpdate, Round, Totals
from jaxdist.sites.protocol.requests import ROUNDS

CURE = "remove it, and resume all sites"


def known_fields(kind: Any, fields: Mapping[str, Any]) -> Any:
    """Makes a record from stored fields, and ignores those of later releases."""
    return kind(**{name: fields[name] for name in kind._fields if name in fields})


def decided(shared: Shared) -> list[int]:
    """The rounds that have a record, oldest first; old ones are removed."""
    return shared.numbers(ROUNDS)


def read_decision(shared: Shared, name: str) -> Any:
    """The JSON of a round or a verdict, without which no site can continue; None if it is not decided."""
    try:
        return shared.read_json(name)
    except Invalid as error:
        raise Refused(f"{error}: {CURE}") from None


def read(shared: Shared, number: int, folder: str = ROUNDS) -> Round | None:
    """The record of a round; None if it is not decided."""
    if (value := read_decision(shared, name := f"{folder}/{number}")) is None:
        return None
    fields: dict[str, Any] = value if isinstance(value, dict) else {"jobs": value}
    sites = fields.get("jobs")  # This is all that the first releases wrote.
    if not isinstance(sites, list) or not sites or not all(type(x) is int for x in sites):
        raise Refused(f"{shared.path(name)} was not written by jaxdist: {CURE}")
    return from_json(fields, number)


def from_json(fields: Mapping[str, Any], number: int) -> Round:
    """Parses a record. In lockstep, earlier releases listed only the sites, which had equal weights."""
    record: Round = known_fields(Round, {**fields, "sites": fields["jobs"]})
    deliveries = record.deliveries
    if not (deliveries or record.is_opening):
        deliveries = [CountedUpdate(x, number, 0, 1.0) for x in record.sites]
    return record._replace(
        deliveries=[CountedUpdate._make(x) for x in _padded(CountedUpdate(0, 0, 0, 0), deliveries)],
        ignored=[(site, n) for site, n in record.ignored],
        totals=[Totals._make(x) for x in _padded(Totals(), record.totals)],
    )


def _padded(defaults: tuple[Any, ...], rows: Any) -> list[list[Any]]:
    return [[*row[: len(defaults)], *defaults[len(row) :]] for row in rows]


def decide(shared: Shared, number: int, record: Round, folder: str = ROUNDS) -> bool:
    """Writes the record of a round; returns False if another site has done so."""
    fields = record._asdict()
    return shared.create_json(f"{folder}/{number}", {"jobs": fields.pop("sites"), **fields})
