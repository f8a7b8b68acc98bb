"""Enlarges the embeddings of a `Llama` or a `GPT` for tokens that were added to its tokenizer."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.models.lora import EMBEDDINGS
from jaxdist.type_aliases import Params


def enlarge_embeddings(params: Params, vocabulary: int) -> Params:
    """The parameters with a row for each token. A new row is the mean of the old ones.

    The logit of a new token is then the mean of the others, so that the model's predictions hardly change.

    >>> enlarge_embeddings({"token_embedding": np.float32([[0], [4]])}, 3)["token_embedding"].tolist()
    [[0.0], [4.0], [2.0]]
    """
    short = [name for name in EMBEDDINGS if name in params and params[name].shape[0] < vocabulary]
    if not short:
        return params
    return {**params, **{name: _add_rows(params[name], vocabulary) for name in short}}


def _add_rows(table: Any, vocabulary: int) -> Any:
    if isinstance(table, jax.ShapeDtypeStruct):
        return jax.ShapeDtypeStruct((vocabulary, table.shape[1]), table.dtype)
    library: Any = np if isinstance(table, np.ndarray) else jnp
    mean = table.mean(0, keepdims=True, dtype=np.float32).astype(table.dtype)
    return library.concatenate([table, mean.repeat(vocabulary - len(table), 0)])
