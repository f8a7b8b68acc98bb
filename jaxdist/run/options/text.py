"""The options that name the texts, chats or token shards of a language model."""

import dataclasses
from typing import Any

from jaxdist.errors import Refused


@dataclasses.dataclass(frozen=True, kw_only=True)
class Text:
    """The options with which `jd.tasks.text` reads its data.

    Attributes:
      file: texts, chats or preferences, as text, JSON, Parquet or a folder (default: the Python reference)
      column: the field of the records with the text or the messages, or those of a question and its answer
      encoding: of --file (default: UTF-8)
      skip_bad_records: the most records that are skipped because they cannot be used
      chat_template: plain, chatml, concatenated, a Jinja file, or a model's folder (default: that of --model)
      end_token: the token after each document (default: that of the model)
      tokens: patterns of token shards, instead of --file
      weights: one for each pattern of --file or --tokens, to mix them (default: all are one data set)
      held_out: the files to evaluate on, each with a figure of its own (default: a part of the training data)
      test_windows: the held-out rows to evaluate
      streaming: read --tokens in blocks and in another order, so that they can be in a bucket
      dpo: train on the chosen and the rejected answers, also if the records could serve as chats
      beta: of DPO, which it implies; less lets the model move further from its start (default: 0.1)
    """

    file: tuple[str, ...] = ()
    column: tuple[str, ...] = ()
    encoding: str | None = None
    skip_bad_records: int = 0
    chat_template: str | None = None
    end_token: int | None = None
    tokens: tuple[str, ...] = ()
    weights: tuple[float, ...] = ()
    held_out: tuple[str, ...] = ()
    test_windows: int = 32
    streaming: bool = False
    dpo: bool = False
    beta: float | None = None

    def __post_init__(self) -> None:
        patterns = self.tokens or self.file
        if self.weights and not len(self.weights) == len(patterns) == len(set(patterns)):
            raise Refused(
                f"--weights has {len(self.weights)} numbers: expected one for each pattern of --file or "
                "--tokens"
            )

    def _weigh(self, patterns: tuple[str, ...]) -> list[str] | dict[str, float] | None:
        if patterns and len(self.weights) == len(patterns):
            return dict(zip(patterns, self.weights, strict=True))
        return list(patterns) or None

    def to_task_arguments(self) -> dict[str, Any]:
        """Returns the keywords for `jd.tasks.text`."""
        return {
            "file": self._weigh(self.file),
            "column": self.column or None,
            "encoding": self.encoding,
            "skip_bad_records": self.skip_bad_records,
            "chat_template": self.chat_template,
            "end_token": self.end_token,
            "tokens": self._weigh(self.tokens),
            "held_out": list(self.held_out) or None,
            "test_windows": self.test_windows,
            "streaming": self.streaming,
            "dpo": self.dpo,
            "beta": self.beta,
        }
