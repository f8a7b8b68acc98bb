"""The guarantee of a model that several sites have trained, which is the weakest of their own."""

import contextlib
from collections.abc import Mapping
from typing import Any

from jaxdist.sites.folder import agreement, declarations
from jaxdist.sites.settings import Joint, read_keys


def inherit_summary(earlier: Mapping[str, Any], *, is_continued: bool) -> dict[str, Any]:
    """The summary with which a run starts, given that of its checkpoint."""
    summary = dict(earlier)
    if is_continued and summary.pop("undeclared", None):
        summary["was_incomplete"] = True  # The sites may have other numbers now.
    return summary


def update_summary(joint: Joint, summary: Mapping[str, Any]) -> dict[str, Any]:
    """The largest epsilon and delta that a site has declared so far, and the sites that declare none.

    If the shared folder does not answer, the summary stays as it is.
    """
    with contextlib.suppress(OSError):
        shared = agreement.open_folder(joint.root, read_keys(joint))
        guarantees = declarations.read_guarantees(shared)
        return {
            **summary,
            "epsilon": max([summary.get("epsilon", 0), *(x.epsilon for x in guarantees.values())]),
            "delta": max([summary.get("delta", 0), *(x.delta for x in guarantees.values())]),
            "undeclared": [site for site in range(joint.sites) if site not in guarantees],
        }
    return dict(summary)
