"""jaxdist verify: checks the signed records of a site, and shows whose data are in its model."""

import sys
from collections import Counter, defaultdict
from pathlib import Path
from typing import Annotated

from jaxdist.cli import printing
from jaxdist.cli.types import FILE, FOLDER_OR_URL
from jaxdist.utils import terminal
from jaxdist.utils.text_tables import aligned


def run(workdir: Annotated[Path, FOLDER_OR_URL], /, *, members_file: Annotated[Path, FILE]) -> None:
    """Verify the signed records of all rounds of a site, and show whose data are in its model.

    It needs neither the shared folder nor a secret key.

    Args:
      workdir: the run folder of a site, or the workdir of a jd.Site
      members_file: the public keys of all sites
    """
    from jaxdist.sites import key_files
    from jaxdist.sites.folder import round_history
    from jaxdist.sites.signing import Signer

    members = key_files.read_members(members_file)
    rounds = Counter[int]()
    steps = Counter[int]()
    weights = defaultdict[int, float](float)
    all_rounds = step = first_step = last_step = 0
    for record in round_history.verify_records(workdir, Signer(members)):
        if record.is_opening:
            first_step = record.step
        else:
            all_rounds += 1
        step = record.step
        last_step = record.last_step
        updates = [update for update in record.deliveries if update.weight]
        round_weight = sum(update.weight for update in updates)
        rounds.update({update.site for update in updates})
        for update in updates:
            steps[update.site] += update.steps
            weights[update.site] += update.weight / round_weight

    total_weight = sum(weights.values()) or 1.0
    rows = [("site", "name", "included in", "weight", "steps")]
    for site, member in enumerate(members):
        included = f"{rounds[site]:,} of {all_rounds:,} rounds"
        share = f"{100 * weights[site] / total_weight:.1f} %"
        rows.append(
            (str(site), terminal.printable(member.name), included, share, f"{steps[site]:,}")
        )
    printing.row("verified", f"rounds 1 to {all_rounds:,}, up to step {step:,} of {last_step:,}")
    if first_step:
        printing.row(
            "continues",
            f"another training at step {first_step:,}; to see whose data are in those steps, verify an "
            "earlier workdir with the earlier members",
        )
    if step < last_step:
        printing.row(
            "incomplete", "the site has not finished, has stopped early, or lacks the later records"
        )
    terminal.print_line(aligned(rows, numbers=[2, 3, 4]), sys.stdout)
