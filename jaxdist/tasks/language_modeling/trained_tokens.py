"""Chooses the tokens whose embeddings LoRA trains, because a pretrained model may never have seen them."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np

from jaxdist.data.readers.file_search import list_names
from jaxdist.errors import Refused
from jaxdist.models import lora
from jaxdist.models.pretrained import tokenizer_settings
from jaxdist.tasks.language_modeling import special_tokens
from jaxdist.tasks.language_modeling.language_models import has_adapter
from jaxdist.type_aliases import Params


def find_named(names: Sequence[str], tokenizer: Any) -> list[int]:
    """The tokens of `lora_tokens=names`."""
    number_of = tokenizer_settings.plain(tokenizer).token_to_id
    names = [names] if isinstance(names, str) else names
    if unknown := [x for x in names if not isinstance(x, str) or number_of(x) is None]:
        raise Refused(
            f"lora_tokens={unknown!r}: expected tokens of the tokenizer, such as '<|im_end|>'"
        )
    return [*map(number_of, names)]


def choose(
    model: Any,
    params: Params,
    tokenizer: Any,
    *,
    named: Sequence[int] | None,
    new: Sequence[int],
    closing: Sequence[int],
    counted: Sequence[int],
    may_derive: bool,
) -> list[int]:
    """The tokens whose rows are trained, in addition to those of an adapter in the parameters.

    Args:
      model: a `Llama` or a `GPT`. It has learned the tokens at which it stops.
      params: those to start from, or None.
      tokenizer: the tokenizer.
      named: the user's choice, which replaces `closing` and `counted`.
      new: the tokens for which the embedding was enlarged.
      closing: the token with which the chat template closes an answer.
      counted: the added tokens that the loss counts.
      may_derive: whether the result may depend on the data.

    Raises:
      Refused: the model cannot learn a token that counts, or the choice would depend on the data.
    """
    plain = tokenizer_settings.plain(tokenizer)
    base, matrices = (params["base"], params["lora"]) if has_adapter(params) else (params, {})
    unknown = plain.token_to_id(tokenizer_settings.special_tokens(tokenizer).get("unk_token", ""))
    learned = {*special_tokens.stops(model), unknown}
    adapted = set().union(*lora.rows(matrices).values())
    trained = {*new, *adapted}
    trained |= {*closing} - learned if named is None else {*named}

    def advise(further: set[int]) -> str:
        names = [plain.id_to_token(x) for x in sorted((trained - {*new}) | further)]
        return f"write lora_tokens={names!r}"

    missing = {*counted} - trained - learned
    if named is None and missing and not may_derive:
        raise Refused(
            f"the loss counts the added tokens {name_tokens(missing, tokenizer)}, and sites and private runs "
            f"do not derive from their data which embeddings LoRA trains; at all sites, {advise(missing)}, "
            "or lora_tokens=[] (--lora-tokens none) if the model has learned them"
        )
    if named is None:
        trained |= missing

    table = isinstance(base, Mapping) and base.get("output_embedding", base["token_embedding"])
    if repeated := {x for x in {*counted, *closing} - trained if _is_repeated(table, x)}:
        raise Refused(
            f"the loss counts {name_tokens(repeated, tokenizer)}, whose embedding equals that of another "
            f"token, and LoRA freezes the embeddings; so that the model can learn them, {advise(repeated)}"
        )
    return sorted(trained - adapted)


def name_tokens(tokens: Collection[int], tokenizer: Any) -> str:
    """The texts of the first tokens, for a message."""
    return list_names([*map(tokenizer_settings.plain(tokenizer).id_to_token, sorted(tokens))], 10)


def _is_repeated(table: Any, token: int) -> bool:
    """Whether another token has the same embedding, as reserved ones do. Reads only NumPy arrays."""
    if not isinstance(table, np.ndarray):
        return False
    return int((table[:, :16] == table[token, :16]).all(1).sum()) > 1
