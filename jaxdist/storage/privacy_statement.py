"""The privacy statement, which `jaxdist check`, the last lines of a run and every export show."""

import contextlib
import decimal
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.storage import paths

FILE = "differential_privacy.txt"  # In an exported folder.
MOST_NAMED_SITES = 5
TITLE = "Differential privacy (DP-SGD)"
ALL_SITES = "all_sites"  # The key in a status for what the sites of its training have declared.


def format_statement(status: Mapping[str, Any]) -> str:
    """The statement for a run's `privacy.json`. It has nothing of the data but their number."""
    guarantee = f"epsilon {round_up(status['epsilon'])} at delta {status['delta']:g}"
    if ALL_SITES in status:
        guarantee += " for the records of this site"
    if "ledger_epsilon" not in status:
        guarantee += " for this training alone; no ledger counts others on these data"
    elif status["ledger_epsilon"] > status["epsilon"]:
        total = round_up(status["ledger_epsilon"])
        if status.get("has_mixed_units"):
            guarantee += (
                "; the ledger has no total for persons, because another training protects only rows"
            )
        else:
            guarantee += f"; {total} for all trainings in the ledger, if they have the same unit"
    unit = f"a record is one {status.get('unit', 'example or row')}"
    if "records" in status:
        unit += f", and there are {status['records']:,}"

    person_clause = "with several records"
    if status.get("unit", "").startswith("person"):
        person_clause = "who has several identifiers or is at several sites"

    rows = [
        ("guarantee", guarantee),
        *[("all sites", text) for text in _describe_all_sites(status.get(ALL_SITES))],
        ("unit", unit),
        (
            "adjacency",
            "zero-out: one record contributes nothing, and the number of records stays the same",
        ),
        *[("mechanism", _describe_mechanism(x, status["clip_norm"])) for x in status["mechanisms"]],
        (
            "not protected",
            "the number of records, and so who took part if all the others are known",
        ),
        ("", f"a person {person_clause}, beyond the weaker bound for a group"),
        ("", "what other trainings on these data reveal, unless one ledger counts them all"),
        ("", "the run folder, logs, metrics, test data, and the time that the training takes"),
        ("", "settings, encodings or initial weights that were chosen by looking at these data"),
        ("", "attacks on the floating-point noise or its generator"),
    ]
    if ALL_SITES in status:
        rows.append(
            ("", "the records of a site that does not do as it declares, which nobody can check")
        )
    elif status.get("is_site", True):
        rows.append(("", "the records of any other site, which has its own statement or none"))
    if status.get("has_short_tails", True):
        rows.append(
            (
                "caveat",
                "the noise of steps taken by jaxdist 0.4 has short tails, so delta may be much larger",
            )
        )
    return "\n".join([TITLE, *(f"  {name:15}{text}" for name, text in rows)])


def _describe_all_sites(summary: Mapping[str, Any] | None) -> Iterator[str]:
    if summary is None:
        return
    bound = f"at most epsilon {round_up(summary['epsilon'])} at delta {summary['delta']:g}"
    unprotected = [f"site {site}" for site in summary.get("undeclared", ())]
    if len(unprotected) > MOST_NAMED_SITES:
        unprotected = [f"{len(unprotected)} sites"]
    if summary.get("was_incomplete"):
        unprotected.append("a site of the earlier training")
    if unprotected:
        yield f"no guarantee: none was declared by {', '.join(unprotected)}; the others declare {bound}"
    else:
        yield f"{bound}, the weakest guarantee that a site has declared"


def _describe_mechanism(mechanism: Mapping[str, Any], clip_norm: float) -> str:
    return (
        f"{mechanism['steps']:,} steps, Poisson sampling rate {mechanism['sampling_rate']:.5g}, "
        f"noise multiplier {mechanism['noise_multiplier']:.5g}, clipping norm {clip_norm:g}"
    )


def round_up(epsilon: float) -> str:
    """Three digits that are still an upper bound.

    >>> round_up(2.9991), round_up(1.2301)
    ('3', '1.24')
    """
    context = decimal.Context(prec=3, rounding=decimal.ROUND_CEILING)
    return f"{float(context.create_decimal(repr(epsilon))):g}"


@contextlib.contextmanager
def replace_statement(file: Path, statement: str) -> Iterator[None]:
    """Surrounds the writing of a model, so that it never lies next to the statement of an earlier one.

    An empty statement writes no file.
    """
    if paths.exists(file):
        if paths.read(file).startswith(TITLE.encode()):
            paths.unlink(file)
        elif statement:
            raise Refused(f"{file} is no statement of jaxdist, and would be replaced; move it away")
    yield
    if statement:
        paths.write(file, f"{statement}\n")
