"""The tokens that begin and end a text, from the settings of a model and its tokenizer."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from flax.core import FrozenDict

from jaxdist.errors import Refused
from jaxdist.models import GPT, Llama
from jaxdist.models.pretrained import gpt2, tokenizer_settings
from jaxdist.utils.arguments import is_count

# A bare `tokenizers.Tokenizer` and a new model have no settings. Only then do these names count.
USUAL_ENDS = ("<|endoftext|>", "</s>", "<|end_of_text|>", "<eos>", "<|im_end|>", "[SEP]")
EOS = "eos_token_id"


class Special(NamedTuple):
    """The special tokens of documents.

    Attributes:
      first: the tokens before each document.
      last: the token after each document, or None.
      separators: the tokens at which attention is cut.
      origin: the setting that has named `last`, for the log.
    """

    first: tuple[int, ...] = ()
    last: int | None = None
    separators: tuple[int, ...] = ()
    origin: str = ""


def of(tokenizer: Any, model: Any = None, end_token: int | None = None) -> Special:
    """The special tokens for a tokenizer, which may be None."""
    first: tuple[int, ...] = ()
    if tokenizer is not None:
        made = plain_copy(tokenizer).encode("a")
        first = tuple(made.ids[: [*made.special_tokens_mask, 0].index(0)])
    if end_token is not None:
        if not (is_count(end_token, least=0) and end_token < 1 << 31):
            raise Refused(
                f"end_token={end_token!r}: expected a token from 0 to the model's last one"
            )
        return Special(first, int(end_token), (int(end_token),), "end_token")
    ends = _ids(model, "special_tokens")
    if tokenizer is None:
        return Special(separators=tuple(sorted(ends)))
    plain = tokenizer_settings.plain(tokenizer)
    named = tokenizer_settings.special_tokens(tokenizer).get("eos_token")
    if named and plain.token_to_id(named) is None:
        raise Refused(
            f"the tokenizer's eos_token {named!r} is not in its vocabulary: add it, or give the number of "
            "another token as end_token"
        )
    candidates = {
        "the tokenizer's eos_token": [plain.token_to_id(named)] if named else [],
        f"the model's {EOS}": [x for x in ends or stops(model) if x >= 0 and plain.id_to_token(x)],
        "chosen by its name, because no setting names one": map(plain.token_to_id, USUAL_ENDS),
    }
    for origin, tokens in candidates.items():
        if (last := next((x for x in tokens if x is not None), None)) is not None:
            return Special(first, last, tuple(sorted({*first, last})), origin)
    return Special(first, None, first)


def stops(model: Any) -> list[int]:
    """The tokens at which transformers stops generating with a model."""
    return _ids(model, "generation_config") or _ids(model, "special_tokens")


def stopping_at(model: Any, tokenizer: Any, tokens: Sequence[int]) -> Any:
    """The model to export, whose generation also stops at the tokens that end what it has learned."""
    if not isinstance(model, GPT | Llama) or not tokens:
        return model
    model = model if tokenizer is None else gpt2.with_end(model, tokenizer)
    # transformers ignores config.json if there is a generation_config.json.
    name = "generation_config" if model.generation_config else "special_tokens"
    ends = tuple(dict.fromkeys([*stops(model), *tokens]))
    settings = {**getattr(model, name), EOS: ends if ends[1:] else ends[0]}
    return model.clone(**{name: FrozenDict(settings)})


def _ids(model: Any, settings: str) -> list[int]:
    ends = getattr(model, settings).get(EOS) if isinstance(model, GPT | Llama) else None
    return [] if ends is None else np.ravel(ends).tolist()


def plain_copy(tokenizer: Any) -> Any:
    """A copy of a tokenizer without the truncation that some models configure."""
    tokenizer = getattr(tokenizer, "backend_tokenizer", tokenizer)
    if not hasattr(tokenizer, "encode_batch_fast"):
        raise Refused(
            f"tokenizer={tokenizer!r}: expected one of the package tokenizers; write "
            'tokenizer=jd.models.load_pretrained("distilbert/distilgpt2").tokenizer'
        )
    copy = type(tokenizer).from_str(tokenizer.to_str())
    copy.no_truncation()
    copy.no_padding()
    return copy
