"""Models of whole texts: a bag of embeddings, or a pretrained GPT-2 with a new last layer."""

import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist import models
from jaxdist.errors import Refused
from jaxdist.models.pretrained import hub
from jaxdist.tasks.language_modeling.gpt_features import last_states
from jaxdist.tasks.language_modeling.subwords import padded
from jaxdist.tasks.language_modeling.text_hashes import hashed
from jaxdist.type_aliases import Params


class TextModel(NamedTuple):
    """A model of whole texts.

    Attributes:
      init: `init(key)` -> the parameters.
      outputs: `outputs(params, inputs, key)` -> [texts, outputs]; the key is for training, and may be None.
      inputs: the settings with which `encode` converts texts to inputs.
      body: the keys of the pretrained parameter subtrees.
    """

    init: Callable[[jax.Array], Params]
    outputs: Callable[[Params, Any, jax.Array | None], jax.Array]
    inputs: dict[str, Any]
    body: tuple[str, ...] = ()


def encode(texts: Sequence[str], inputs: dict[str, Any]) -> np.ndarray:
    """The inputs of a model for some texts: int32 [texts, length], padded with 0.

    Args:
      texts: the texts; what is longer is cut off.
      inputs: those of the `TextModel`.
    """
    length = inputs["length"]
    if "tokenizer" not in inputs:
        return hashed(texts, buckets=inputs["buckets"], length=length)
    tokenizer = hub.tokenizer_of(inputs["tokenizer"])
    rows = [encoding.ids[:length] for encoding in tokenizer.encode_batch_fast([*texts])]
    return padded([[token + 1 for token in row] for row in rows], length)


def bag(outputs: int, *, length: int) -> TextModel:
    """A bag of embeddings of words and pairs of words.

    Args:
      outputs: the number of outputs.
      length: how many words and pairs of a text count.
    """
    model = models.BagOfEmbeddings(outputs=outputs)

    def init(key: jax.Array) -> Params:
        return model.init(key, jnp.zeros((1, length), jnp.int32))["params"]

    def apply(params: Params, inputs: Any, key: jax.Array | None) -> Any:
        return model.apply({"params": params}, inputs, rngs={} if key is None else {"dropout": key})

    return TextModel(init, apply, {"length": length, "buckets": model.buckets})


def pretrained(name: str | os.PathLike[str], outputs: int, *, length: int) -> TextModel:
    """A GPT-2 with a dense layer on the state of a text's last token.

    Args:
      name: see `jd.models.load_pretrained`.
      outputs: the number of outputs. The new layer is zero, so that all texts have the same outputs at first.
      length: how many tokens of a text count.

    Raises:
      Refused: there is no such model, it is an image model, or its context is shorter.
    """
    loaded = models.load_pretrained(name)
    model = loaded.model
    if not isinstance(model, models.GPT) or loaded.tokenizer is None:
        raise Refused(f"{name} is not a language model: write for example distilbert/distilgpt2")
    if length > model.context:
        raise Refused(f"length={length}: expected at most {model.context}, the context of {name}")
    layer = {
        "kernel": np.zeros((model.width, outputs), np.float32),
        "bias": np.zeros(outputs, np.float32),
    }

    def apply(params: Params, inputs: Any, key: jax.Array | None) -> jax.Array:
        states = last_states(model, params["gpt"], inputs)
        layer = params["head"]
        return states.astype(layer["kernel"].dtype) @ layer["kernel"] + layer["bias"][None]

    init = partial(lambda params, key: params, {"gpt": loaded.params, "head": layer})
    inputs = {"length": length, "tokenizer": loaded.tokenizer.to_str()}
    return TextModel(init, apply, inputs, ("gpt",))
