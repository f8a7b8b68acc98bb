"""The origin of a pretrained language model, as far as its export needs it."""

import dataclasses
from collections.abc import Mapping
from typing import Any


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Source:
    """What the folder of a model had besides its weights and its tokenizer.

    Attributes:
      config: the options in its config.json.
      files: the content of its licenses and of other forms of its vocabulary, by file name.
      vocabulary_digest: identifies the vocabulary in these files; empty if they have none.
    """

    config: Mapping[str, Any]
    files: Mapping[str, bytes]
    vocabulary_digest: str
