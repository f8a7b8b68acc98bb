"""The epsilon that a private run has spent, for its log and for `jaxdist status`."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.storage import paths
from jaxdist.storage.privacy_statement import format_statement, round_up

STATUS_FILE = "privacy.json"  # In the run folder. It is only shown; the ledger decides.
PRIVACY = "privacy"  # The key in a status, and in the `extra` of a checkpoint.


def read(folder: Path) -> dict[str, Any]:
    """The entry for the status of a run; empty if the run is not private."""
    try:
        status = limits.parsed_json(paths.read(folder / STATUS_FILE), folder / STATUS_FILE)
        # Formatting fails if a field is missing or has another type.
        describe(status)
        format_statement(status)
    except FileNotFoundError:
        return {}
    except ValueError, KeyError, TypeError:
        raise Refused(f"{folder / STATUS_FILE} is damaged; remove it, or resume the run") from None
    return {PRIVACY: status}


def read_statement(folder: Path) -> str:
    """The privacy statement of a run, which holds for each of its checkpoints; empty if it is not private."""
    status = read(folder)
    return format_statement(status[PRIVACY]) if status else ""


def describe(status: Mapping[str, Any]) -> str:
    """Says what this training has spent, and what its ledger has if that is something else."""
    run_budget = f"{round_up(status['epsilon'])} of {status['planned_epsilon']:g}"
    message = f"epsilon spent: {run_budget} at delta {status['delta']:g}"
    if "ledger_epsilon" not in status:
        return f"{message}, by this training alone"
    ledger_budget = f"{round_up(status['ledger_epsilon'])} of {status['total_epsilon']:g}"
    if ledger_budget != run_budget:
        message += f", and {ledger_budget} in all trainings of the ledger"
    return message
