"""The options that switch differential privacy on."""

import dataclasses
from collections.abc import Iterable
from pathlib import Path

from jaxdist.dp_sgd.settings import DPSGD, NO_LEDGER
from jaxdist.errors import Refused
from jaxdist.run.options.defaults import list_changed_flags
from jaxdist.storage import privacy_statement


@dataclasses.dataclass(frozen=True, kw_only=True)
class Privacy:
    """The options of `jd.DPSGD`. A record is a row or a person of a table, an image, or a chat.

    Attributes:
      epsilon: protect each record by differential privacy, and spend this much
        (docs/sites/differential_privacy.md)
      delta: of that guarantee; it has to be below one over the number of records
      clip_norm: the norm to which the gradient of each record is clipped (default: 1 for chats, and what
        follows from the schema of a table or the last layer of an image model; other tasks need it)
      ledger: the file that counts what all trainings have spent on these records, or none if this is their
        only training; --epsilon needs it
      total_epsilon: what all trainings in the ledger may spend together (default: the ledger's limit)
    """

    epsilon: float | None = None
    delta: float = 1e-5
    clip_norm: float | None = None
    ledger: str | None = None
    total_epsilon: float | None = None

    def make_dpsgd(self, pretrained: Iterable[str | None] = ()) -> DPSGD | None:
        """Returns the `privacy` of an experiment, or None without `epsilon`.

        Args:
          pretrained: the names or folders of the weights with which the training begins.

        Raises:
          Refused: another option is set without `epsilon`, or there is no ledger and some weights are the
            export of a private run.
        """
        if self.epsilon is None:
            self._reject_unused()
            return None

        if self.ledger in (None, NO_LEDGER):
            for folder in filter(None, pretrained):
                _reject_private_export(folder)
        return DPSGD(
            epsilon=self.epsilon,
            delta=self.delta,
            clip_norm=self.clip_norm,
            ledger=self.ledger,
            total_epsilon=self.total_epsilon,
        )

    def _reject_unused(self) -> None:
        flags = list_changed_flags(self, "delta", "ledger", "total_epsilon")
        # Runs of release 0.4 have recorded its default norm of 1, also without privacy.
        if self.clip_norm != 1:
            flags += list_changed_flags(self, "clip_norm")
        if flags:
            raise Refused("differential privacy is off without its epsilon: write --epsilon 3")


def _reject_private_export(folder: str) -> None:
    if Path(folder, privacy_statement.FILE).expanduser().exists():
        raise Refused(
            f"{folder} has already spent privacy, which a new statement would leave out: resume that run "
            "with more --steps and a larger --epsilon, or name its --ledger; if it was trained on other "
            "people's data, name a new --ledger"
        )
