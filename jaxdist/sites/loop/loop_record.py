"""Compares a `jd.Site` with the other sites, in all that does not depend on its local steps."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax

from jaxdist.algorithms.base import State
from jaxdist.execution.trainer import Trainer
from jaxdist.processes.first_process import on_first_process
from jaxdist.sites.exchange.outer_programs import outer_programs
from jaxdist.sites.folder import agreement, sites
from jaxdist.sites.identity import model_record, site_facts
from jaxdist.sites.identity.hyperparameter_fingerprint import outer_digest
from jaxdist.sites.protocol.rules import Position, Rules
from jaxdist.sites.settings import Joint, read_keys
from jaxdist.storage import paths
from jaxdist.type_aliases import Log, PyTree
from jaxdist.utils.policies import (
    FORMULA,
    INITIAL,
    MEANING,
    MODEL,
    NORM,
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
      meaning: the result of `task_signature.short_texts`.
    """

    joint: Joint
    rules: Rules
    trainer: Trainer
    shapes: PyTree
    workdir: Path | None
    step: int
    meaning: Mapping[str, str]

    def check(self, state: State) -> None:
        """Rejects a folder in which other sites train something else; needs shapes, and writes nothing."""
        joint, root = self.joint, self.joint.root
        jax.eval_shape(outer_programs(self.trainer, joint.compressor).message, state)

        def compare() -> None:
            facts = self.describe(state) | model_record.shapes_in(self.trainer, state)
            sites.check(root, facts, keys=read_keys(joint), is_member=self._belongs())
            if self.workdir is not None:
                agreement.check_training(
                    root, self.workdir, joint.site, is_new=not self.step, keys=read_keys(joint)
                )

        on_first_process(lambda: None, compare)

    def write(self, state: State, log: Log) -> None:
        """Records the training if this site is the first, and otherwise compares its arrays too."""
        joint = self.joint
        is_initial = not self.step and joint.continue_at is None
        arrays = model_record.describe(self.trainer, state, is_initial=is_initial)
        # These two depend on the number of workers.
        arrays = {name: x for name, x in arrays.items() if name not in (NORM, INITIAL)}

        def record() -> None:
            facts, keys = self.describe(state) | arrays, read_keys(joint)
            known = sites.record(joint.root, facts, keys=keys, is_member=self._belongs(), fix=FIX)
            if joint.sites > 1 and not self.step:
                log(_uncompared(known, facts))
            if self.workdir is not None:
                paths.make(self.workdir)
                site_facts.join(joint, self.workdir, Position())

        on_first_process(lambda: None, record)

    def _belongs(self) -> bool:
        return agreement.belongs(self.joint.root, self.workdir) if self.workdir else self.step > 0

    def describe(self, state: State) -> dict[str, Any]:
        """The facts of this site that follow from the shapes of its state."""
        given = self.joint, self.rules, self.trainer.algorithm, self.shapes, self.meaning
        formulas = site_facts.formula_facts(outer_digest(self.trainer, state))
        return site_facts.common_facts(*given) | formulas


def _uncompared(known: Mapping[str, Any], facts: Mapping[str, Any]) -> str:
    """Says what the user has to keep equal."""
    names = ["the local optimizer", "what the model computes"]
    names += sorted(x for x in known.keys() ^ facts.keys() if x.startswith(MEANING))
    if MODEL not in known:
        names.append("the initial model")
    if not any(x.startswith(FORMULA) and x in known for x in facts):
        names.append("the outer optimizer before its first step")
    return f"jd.Site cannot compare these with the other sites: {', '.join(names)}"
