"""Stores the records of rounds as JSON, in a form that earlier and later releases read too."""

from collections.abc import Mapping, Sequence
from typing import Any

from jaxdist.errors import Refused
from jaxdist.sites.folder.shared_folder import Invalid, Shared
from jaxdist.sites.protocol.records import CountedUpdate, Round, Totals
from jaxdist.sites.protocol.requests import ROUNDS

FIX = "remove it, and resume all sites"


def parse_fields(kind: Any, fields: Mapping[str, Any]) -> Any:
    """Makes a record from stored fields, and ignores those of later releases."""
    return kind(**{name: fields[name] for name in kind._fields if name in fields})


def list_decided(shared: Shared) -> list[int]:
    """The rounds whose records still exist, oldest first."""
    return shared.list_numbers(ROUNDS)


def read_decision(shared: Shared, name: str) -> Any:
    """The JSON of a round or an evaluation result, which all sites need; None if it is not decided."""
    try:
        return shared.read_json(name)
    except Invalid as error:
        raise Refused(f"{error}: {FIX}") from None


def read(shared: Shared, number: int, folder: str = ROUNDS) -> Round | None:
    """The record of a round; None if it is not decided."""
    name = f"{folder}/{number}"
    value = read_decision(shared, name)
    if value is None:
        return None
    fields: dict[str, Any] = value if isinstance(value, dict) else {"jobs": value}
    sites = fields.get("jobs")  # This is all that the first releases wrote.
    if not isinstance(sites, list) or not sites or not all(type(x) is int for x in sites):
        raise Refused(f"{shared.path(name)} was not written by jaxdist: {FIX}")
    return from_json(fields, number)


def from_json(fields: Mapping[str, Any], number: int) -> Round:
    """Parses a record. In lockstep, earlier releases listed only the sites, which had equal weights."""
    record: Round = parse_fields(Round, {**fields, "sites": fields["jobs"]})
    deliveries = record.deliveries
    if not (deliveries or record.is_opening):
        deliveries = [CountedUpdate(x, number, 0, 1.0) for x in record.sites]
    return record._replace(
        deliveries=[
            CountedUpdate._make(_pad(row, CountedUpdate(0, 0, 0, 0))) for row in deliveries
        ],
        ignored=[(site, n) for site, n in record.ignored],
        totals=[Totals._make(_pad(row, Totals())) for row in record.totals],
    )


def _pad(row: Sequence[Any], defaults: Sequence[Any]) -> list[Any]:
    """Adds the fields that an earlier release lacked, and drops those of a later one."""
    return [*row[: len(defaults)], *defaults[len(row) :]]


def decide(shared: Shared, number: int, record: Round, folder: str = ROUNDS) -> bool:
    """Writes the record of a round; returns False if another site has done so."""
    fields = record._asdict()
    sites = fields.pop("sites")
    return shared.create_json(f"{folder}/{number}", {"jobs": sites, **fields})
