"""Chooses the tokens whose embeddings LoRA trains, such as a closing token that a base model never saw."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from jaxdist.data.readers.file_search import list_names
from jaxdist.errors import Refused
from jaxdist.models import GPT, Llama, lora
from jaxdist.models.pretrained.tokenizer_settings import plain
from jaxdist.tasks.language_modeling import chat_templates, special_tokens
from jaxdist.tasks.language_modeling.language_models import Lora, has_adapter
from jaxdist.type_aliases import Params


def added(
    adapter: Lora,
    names: Sequence[str] | None,
    model: Any,
    tokenizer: Any,
    *,
    has_new_template: bool,
) -> Lora:
    """The options of LoRA with the tokens of `lora_tokens=names`."""
    if not (adapter.rank and isinstance(model, GPT | Llama) and tokenizer is not None):
        if names:
            raise Refused(
                f"lora_tokens={names!r} is for LoRA on a Llama or a GPT with a tokenizer: leave it out"
            )
        return adapter
    number_of = plain(tokenizer).token_to_id
    if names is None and has_new_template:
        closing = chat_templates.of_tokenizer(tokenizer).closing
        names = (
            [closing] if closing and number_of(closing) not in special_tokens.stops(model) else []
        )
    names = [names] if isinstance(names, str) else names or []
    if unknown := [x for x in names if not isinstance(x, str) or number_of(x) is None]:
        raise Refused(
            f"lora_tokens={unknown!r}: expected tokens of the tokenizer, such as '<|im_end|>'"
        )
    return adapter._replace(tokens=sorted({*map(number_of, names)}))


def remarks(
    adapter: Lora, closing: Sequence[int], model: Any, params: Params, tokenizer: Any
) -> list[str]:
    """Log messages that name the trained embeddings, and the closing tokens that may need training.

    Raises:
      Refused: the model cannot learn to write a closing token.
    """
    if not adapter.rank or not isinstance(model, GPT | Llama) or params is None:
        return []
    base, matrices = (params["base"], params["lora"]) if has_adapter(params) else (params, {})
    trained = {*adapter.tokens}.union(*lora.rows(matrices).values())
    table = base.get("output_embedding", base["token_embedding"])
    frozen = [x for x in closing if x not in trained]
    unlearnable = [tokenizer.id_to_token(x) for x in frozen if _is_repeated(table, x)]
    if unlearnable:
        raise Refused(
            f"answers end with {' or '.join(unlearnable)}, whose embedding equals that of another token, and "
            "LoRA freezes the embeddings; "
            f"so that the model learns to stop, write lora_tokens={unlearnable!r}"
        )

    untrained = [tokenizer.id_to_token(x) for x in frozen if x not in special_tokens.stops(model)]
    lines = []
    if names := [tokenizer.id_to_token(x) for x in sorted(trained)]:
        lines.append(f"LoRA also trains the embeddings of {list_names(names, 10)}")
    if untrained:
        lines.append(
            f"answers end with {' or '.join(untrained)}, which the model may never have learned, and LoRA "
            f"freezes the embeddings; so that the model learns to stop, write lora_tokens={untrained!r}"
        )
    return lines


def _is_repeated(table: Any, token: int) -> bool:
    """Whether another token has the same embedding, as reserved ones do. Reads only NumPy arrays."""
    if not isinstance(table, np.ndarray):
        return False
    return int((table[:, :16] == table[token, :16]).all(1).sum()) > 1
