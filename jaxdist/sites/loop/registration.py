"""Compares a `jd.Site` with the other sites, in all that does not depend on its local steps."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist.algorithms.base import State
from jaxdist.processes.first_process import on_first_process
from jaxdist.sites.exchange.outer_programs import OuterPrograms
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.sites.folder import agreement, fact_checks
from jaxdist.sites.identity import model_record, site_facts
from jaxdist.sites.identity.hyperparameter_fingerprint import digest_outer_step
from jaxdist.sites.protocol.config import Position, ProtocolConfig
from jaxdist.sites.settings import Joint, read_keys
from jaxdist.storage import paths
from jaxdist.type_aliases import Log, PyTree
from jaxdist.utils.policies import (
    FORMULA,
    MEANING,
    MODEL,
)

FIX = (
    "give site.join the same initial model at all sites, and a restored one together with its step="
)


class LoopRecord(NamedTuple):
    """What a loop tells the other sites about itself. All its processes call each method together.

    Attributes:
      shapes: the shapes of the trained parameters.
      workdir: the private folder of the site, which remembers its training; None if it has none.
      step: the step of its model.
      meaning: the result of `task_signature.abbreviate_meaning`.
    """

    joint: Joint
    config: ProtocolConfig
    workers: SiteWorkers
    shapes: PyTree
    workdir: Path | None
    step: int
    meaning: Mapping[str, str]

    def check(self, state: State) -> None:
        """Rejects a folder in which other sites train something else; needs shapes, and writes nothing."""
        joint = self.joint
        OuterPrograms(self.workers, joint.compressor).trace_message(state)

        def compare() -> None:
            facts = self.describe(state) | model_record.describe_shapes(self.workers, state)
            keys = read_keys(joint)
            fact_checks.check(joint.root, facts, keys=keys, is_member=self._is_member())
            if self.workdir is not None:
                agreement.check_training(
                    joint.root, self.workdir, joint.site, is_new=not self.step, keys=keys
                )

        on_first_process(lambda: None, compare)

    def write(self, state: State, log: Log) -> None:
        """Records the training if this site is the first, and otherwise compares its arrays too."""
        joint = self.joint
        is_initial = not self.step and joint.continue_at is None
        arrays = model_record.describe(self.workers, state, is_initial=is_initial)
        arrays = model_record.omit_worker_facts(arrays)

        def record() -> None:
            facts = self.describe(state) | arrays
            keys = read_keys(joint)
            recorded = fact_checks.record(
                joint.root, facts, keys=keys, is_member=self._is_member(), fix=FIX
            )
            if joint.sites > 1 and not self.step:
                log(_describe_uncompared(recorded, facts))
            if self.workdir is not None:
                paths.make(self.workdir)
                paths.close_to_others(self.workdir)
                site_facts.join(joint, self.workdir, Position(), facts=recorded, keys=keys)

        on_first_process(lambda: None, record)

    def _is_member(self) -> bool:
        if self.workdir is None:
            return self.step > 0
        return agreement.has_joined(self.joint.root, self.workdir)

    def describe(self, state: State) -> dict[str, Any]:
        """The facts of this site that follow from the shapes of its state."""
        formulas = site_facts.name_formulas(digest_outer_step(self.workers, state))
        facts = site_facts.collect_common_facts(
            self.joint,
            self.config,
            self.workers.algorithm,
            self.shapes,
            self.meaning,
            is_private=False,
        )
        return facts | formulas


def _describe_uncompared(recorded: Mapping[str, Any], facts: Mapping[str, Any]) -> str:
    """Says what the user has to keep equal."""
    names = ["the local optimizer", "what the model computes"]
    names += sorted(x for x in recorded.keys() ^ facts.keys() if x.startswith(MEANING))
    if MODEL not in recorded:
        names.append("the initial model")
    if not any(x.startswith(FORMULA) and x in recorded for x in facts):
        names.append("the outer optimizer before its first step")
    return f"jd.Site cannot compare these with the other sites: {', '.join(names)}"
