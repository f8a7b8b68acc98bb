"""jaxdist verify: checks the signed records of a site, and shows whose data are in its model."""

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from jaxdist.cli import printing
from jaxdist.cli.types import FILE, FOLDER_OR_URL
from jaxdist.utils import terminal
from jaxdist.utils.text_tables import aligned

if TYPE_CHECKING:
    from jaxdist.sites.folder.history_summary import Contribution, HistorySummary


def run(
    workdir: Annotated[Path, FOLDER_OR_URL],
    /,
    *,
    members_file: Annotated[Path, FILE],
    history_hash: str | None = None,
) -> None:
    """Verify the signed records of all rounds of a site, and show whose data are in its model.

    It needs neither the shared folder nor a secret key.

    Args:
      workdir: the run folder of a site, or the workdir of a jd.Site
      members_file: the consortium file, or the file with the public keys of all sites
      history_hash: fail unless the history has this hash, which another site has printed
    """
    from jaxdist.sites import key_files
    from jaxdist.sites.folder import history_summary, round_history
    from jaxdist.sites.signing import Signer

    members = key_files.read_members(members_file)
    records = round_history.verify_records(workdir, Signer(members))
    history = history_summary.summarize(records, len(members))
    if history_hash is not None and history_hash.strip().lower() != history.hash:
        printing.refuse(
            f"the history of {workdir} up to step {history.step:,} has the hash {history.hash}, and not "
            f"{history_hash}: if the other site has reached the same step, one of the copies was rewritten"
        )

    for name, text in _describe_history(history):
        printing.row(name, text)
    names = [terminal.printable(member.name) for member in members]
    terminal.print_line(_format_table(history, names), sys.stdout)


def _describe_history(history: "HistorySummary") -> Iterator[tuple[str, str]]:
    steps = f"up to step {history.step:,} of {history.last_step:,}"
    yield "verified", f"rounds 1 to {history.rounds:,}, {steps}"
    if history.first_step:
        yield (
            "continues",
            f"another training at step {history.first_step:,}; to see whose data are in those steps, verify "
            "an earlier workdir with the earlier members",
        )
    if history.step < history.last_step:
        yield (
            "incomplete",
            "the site has not finished, has stopped early, or lacks the later records",
        )
    yield "history hash", history.hash
    if any(site.is_unattested for site in history.sites):
        yield (
            "earlier release",
            "updates of jaxdist 0.5 prove that their sites sent them, but not that no other was removed",
        )
    if history.unconfirmed and len(history.sites) > 1:
        yield (
            "to compare",
            f"one member could have rewritten {history.unconfirmed:,} of these rounds alone, so compare the "
            "hash with the other sites",
        )


def _format_table(history: "HistorySummary", names: Sequence[str]) -> str:
    total_weight = sum(site.weight for site in history.sites) or 1.0
    rows = [["site", "name", "included in", "weight", "steps", "declared privacy"]]
    for number, site in enumerate(history.sites):
        included = f"{site.rounds:,} of {history.rounds:,} rounds"
        share = f"{100 * site.weight / total_weight:.1f} %"
        privacy = _describe_privacy(site)
        rows.append([str(number), names[number], included, share, f"{site.steps:,}", privacy])
    if not any(any(site.guarantees) for site in history.sites):
        rows = [row[:-1] for row in rows]
    return aligned(rows, numbers=[2, 3, 4])


def _describe_privacy(site: "Contribution") -> str:
    """The weakest guarantee of a site's updates."""
    if None in site.guarantees:
        return "none"
    if not site.guarantees:
        return "unknown"
    weakest = max(filter(None, site.guarantees))
    description = str(weakest)
    if len(site.guarantees) > 1:
        description += f" (the weakest of {len(site.guarantees)} declarations)"
    return f"{description}, earlier unknown" if site.is_unattested else description
