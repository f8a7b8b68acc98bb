"""Keeps a consortium file from loosening the limits on privacy that a site has chosen itself."""

from pathlib import Path

from jaxdist.dp_sgd.ledger import Ledger
from jaxdist.errors import Refused
from jaxdist.run.config.config_file import Config
from jaxdist.sites.folder import agreement
from jaxdist.sites.settings import find_earlier_folder
from jaxdist.storage import privacy_status
from jaxdist.utils.policies import TERMS


def choose_limits(config: Config, ledger: Ledger, stored: Ledger | None) -> Ledger:
    """Gives the ledger of a start its limits, and notes which of them are the site's own.

    Args:
      stored: what the file of the ledger holds.

    Raises:
      Refused: the training would exceed a limit that the site has chosen.
    """
    privacy = config.experiment.privacy
    assert privacy is not None
    agreed = config.agreed_options
    if not agreed:
        return ledger._replace(follows_file=ledger.follows_file and privacy.total_epsilon is None)

    _check_ledger(config, stored)
    own_epsilon = stored.own_epsilon if stored else None
    if "epsilon" not in agreed:
        own_epsilon = privacy.epsilon
    total, follows_file = _choose_total(config, stored)
    return ledger._replace(total_epsilon=total, follows_file=follows_file, own_epsilon=own_epsilon)


def check_site(config: Config, folder: Path, stored: Ledger | None) -> None:
    """Rejects a site whose ledger, run or earlier run shows a stricter choice than its file gives it."""
    joint = config.experiment.joint
    if joint is None or not config.agreed_options:
        return
    _check_ledger(config, stored)
    _check_run(config, folder, stored)

    # In a training without a consortium file, all limits were the site's own.
    earlier = find_earlier_folder(joint)
    if earlier is not None and TERMS not in agreement.read_own_facts(earlier):
        _check_run(config, earlier, stored)


def _choose_total(config: Config, stored: Ledger | None) -> tuple[float, bool]:
    """The limit of the ledger, and whether it comes from a consortium file."""
    privacy = config.experiment.privacy
    assert privacy is not None
    total = privacy.total_epsilon
    if total is not None and "total_epsilon" not in config.agreed_options:
        return total, False
    if stored and not stored.follows_file:
        return min(stored.total_epsilon, total or stored.total_epsilon), False
    if stored and stored.entries:
        return total or stored.total_epsilon, True
    if "epsilon" in config.agreed_options:
        return total or privacy.epsilon, True
    return privacy.epsilon, False


def _check_ledger(config: Config, stored: Ledger | None) -> None:
    """Rejects a site whose ledger shows a stricter choice than it has now."""
    privacy = config.experiment.privacy
    if privacy is None or stored is None:
        return

    total, follows_file = _choose_total(config, stored)
    allowed = privacy.epsilon
    looser = f"epsilon={privacy.epsilon:g}"
    if total < privacy.epsilon and not follows_file:
        allowed = total
        # A site that names its own epsilon is not advised to take the larger total of the file.
        follows_epsilon = "epsilon" in config.agreed_options
        file_total = privacy.total_epsilon if follows_epsilon else None
        looser += f" and total_epsilon={file_total or privacy.epsilon:g}"
    if "epsilon" in config.agreed_options and stored.own_epsilon is not None:
        allowed = min(allowed, stored.own_epsilon)

    if allowed < privacy.epsilon:
        raise Refused(_describe_choice("this site's ledger", f"epsilon={allowed:g}", looser))
    # A ledger with entries accepts no other delta at all.
    if "delta" in config.agreed_options and stored.delta < privacy.delta and not stored.entries:
        stricter = f"delta={stored.delta:g}"
        raise Refused(_describe_choice("this site's ledger", stricter, f"delta={privacy.delta:g}"))


def _check_run(config: Config, folder: Path, stored: Ledger | None) -> None:
    """Rejects a site that has been stricter in a run, which may have had another ledger."""
    privacy = config.experiment.privacy
    status = privacy_status.read(folder).get(privacy_status.PRIVACY)
    if privacy is None or not status:
        return

    total, _ = _choose_total(config, stored)
    for name, earlier, limit in (
        ("epsilon", status["planned_epsilon"], privacy.epsilon),
        ("total_epsilon", status["total_epsilon"], total),
    ):
        if name in config.agreed_options and earlier < limit:
            raise Refused(
                _describe_choice(f"the run in {folder}", f"{name}={earlier:g}", f"{name}={limit:g}")
            )


def _describe_choice(owner: str, stricter: str, looser: str) -> str:
    return (
        f"{owner} has been stricter than the consortium file: write {stricter} again to spend no more "
        f"than that, or, if these data may reveal more, {looser}"
    )
