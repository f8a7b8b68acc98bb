"""GPT-2 as Hugging Face stores it, in all sizes, and `GPT`.

Radford et al., Language Models are Unsupervised Multitask Learners, OpenAI, 2019.
Sanh et al., DistilBERT, a distilled version of BERT, 2019. arXiv:1910.01108
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
from flax.core import FrozenDict

from jaxdist.errors import Refused
from jaxdist.models.gpt import GPT
from jaxdist.models.pretrained import known_values, tokenizer_settings
from jaxdist.models.pretrained.hub import END
from jaxdist.models.pretrained.tensor_files import Stacked, Tensors
from jaxdist.storage import mapped_arrays

# The tensor names of a block, by their paths in `GPT`.
BLOCK: dict[tuple[str, ...], str] = {
    ("attention_norm", "scale"): "ln_1.weight",
    ("attention_norm", "bias"): "ln_1.bias",
    ("qkv", "kernel"): "attn.c_attn.weight",
    ("qkv", "bias"): "attn.c_attn.bias",
    ("attention_out", "kernel"): "attn.c_proj.weight",
    ("attention_out", "bias"): "attn.c_proj.bias",
    ("mlp_norm", "scale"): "ln_2.weight",
    ("mlp_norm", "bias"): "ln_2.bias",
    ("mlp_up", "kernel"): "mlp.c_fc.weight",
    ("mlp_up", "bias"): "mlp.c_fc.bias",
    ("mlp_down", "kernel"): "mlp.c_proj.weight",
    ("mlp_down", "bias"): "mlp.c_proj.bias",
}
OUTSIDE: dict[tuple[str, ...], str] = {
    ("token_embedding",): "wte.weight",
    ("position_embedding",): "wpe.weight",
    ("final_norm", "scale"): "ln_f.weight",
    ("final_norm", "bias"): "ln_f.bias",
}
PREFIX = "transformer."
SPECIAL = ("bos_token_id", "eos_token_id", "pad_token_id")
OUTPUT = "lm_head.weight"
# Masks that older versions of transformers stored, and layers of other tasks.
UNUSED = r"(transformer\.)?h\.\d+\.attn\.(masked_)?bias|(?!transformer\.|h\.|lm_head\.).*"


def model_of(config: Mapping[str, Any]) -> GPT:
    """The model that a config.json describes."""
    width = config["n_embd"]
    known = {
        "activation_function": ("gelu_new",),
        "layer_norm_epsilon": (1e-5,),
        "n_inner": (None, 4 * width),
        "scale_attn_by_inverse_layer_idx": (False,),
        "scale_attn_weights": (True,),
        "add_cross_attention": (False,),
    }
    known_values.check(config, known, model="GPT-2")
    return GPT(
        vocabulary=config["vocab_size"],
        context=config["n_positions"],
        layers=config["n_layer"],
        heads=config["n_head"],
        width=width,
        tied=config.get("tie_word_embeddings", True),
        special_tokens=special_tokens(config),
    )


def special_tokens(config: Mapping[str, Any]) -> FrozenDict[str, Any]:
    """The tokens that begin, end and pad a text, as far as a config.json names them."""
    named = {name: config[name] for name in SPECIAL if config.get(name) is not None}
    return FrozenDict({name: tuple(x) if isinstance(x, list) else x for name, x in named.items()})


def config_of(model: GPT, params: Mapping[tuple[str, ...], np.ndarray]) -> dict[str, Any]:
    """The config.json of a model."""
    return {
        "architectures": ["GPT2LMHeadModel"],
        "model_type": "gpt2",
        "activation_function": "gelu_new",
        "layer_norm_epsilon": 1e-5,
        "vocab_size": model.vocabulary,
        "n_positions": model.context,
        "n_ctx": model.context,  # The converter of llama.cpp reads this older name.
        "n_layer": model.layers,
        "n_head": model.heads,
        "n_embd": model.width,
        "tie_word_embeddings": model.tied,
        # Without these names transformers assumes the tokens of the first GPT-2.
        **{name: model.special_tokens.get(name) for name in SPECIAL},
    }


def with_end(model: Any, tokenizer: Any) -> Any:
    """Sets a model's end-of-text token from a tokenizer, unless the model has special tokens already."""
    named = tokenizer_settings.special_tokens(tokenizer)
    number_of = tokenizer_settings.plain(tokenizer).token_to_id
    begin, end = (number_of(named.get(name, END)) for name in ("bos_token", "eos_token"))
    if model.special_tokens or end is None:
        return model
    return model.clone(special_tokens=special_tokens({"bos_token_id": begin, "eos_token_id": end}))


def matrix_shapes(model: GPT) -> dict[tuple[str, ...], tuple[int, ...]]:
    """The shapes of those parameters of a block that GPT-2 stores as matrices, by their path."""
    size = model.width // model.heads
    return {
        ("qkv", "kernel"): (model.width, 3, model.heads, size),
        ("qkv", "bias"): (3, model.heads, size),
        ("attention_out", "kernel"): (model.heads, size, model.width),
    }


def params_of(tensors: Tensors, model: GPT) -> dict[tuple[str, ...], Any]:
    """The parameters of `GPT` by their path."""
    prefix = PREFIX if f"{PREFIX}wte.weight" in tensors else ""
    shapes = matrix_shapes(model)

    def of_block(layer: int, path: tuple[str, ...]) -> np.ndarray:
        array = tensors[f"{prefix}h.{layer}.{BLOCK[path]}"]
        return array.reshape(shapes.get(path, array.shape))

    blocks = {
        ("blocks", *path): Stacked([of_block(i, path) for i in range(model.layers)], axis=0)
        for path in BLOCK
    }
    outside = {path: tensors[prefix + name] for path, name in OUTSIDE.items()}
    return {**blocks, **outside, **output_weights(tensors, outside, tied=model.tied)}


def output_weights(
    tensors: Tensors, params: Mapping[tuple[str, ...], Any], *, tied: bool
) -> dict[tuple[str, ...], Any]:
    """The parameter with the output weights of a language model, or nothing if they are tied."""
    if not tied:
        return {("output_embedding",): tensors[OUTPUT]}
    if OUTPUT in tensors and not np.array_equal(tensors[OUTPUT], params["token_embedding",]):
        raise Refused(
            f"{OUTPUT} differs from the token embedding, though config.json says that both are one: write "
            '"tie_word_embeddings": false there, or remove the tensor'
        )
    mapped_arrays.release(tensors.given.get(OUTPUT))
    return {}


def tensor_of(path: tuple[str, ...], x: np.ndarray) -> np.ndarray:
    """A parameter of one block as transformers stores it."""
    if path[-1] != "kernel":
        return x.ravel()
    return x.reshape(-1, x.shape[-1]) if path[-2] == "attention_out" else x.reshape(len(x), -1)


def name_of(path: tuple[str, ...], layer: int | None = None) -> str:
    """The name in transformers of a parameter, or of one layer of it."""
    if layer is None:
        return OUTPUT if path == ("output_embedding",) else PREFIX + OUTSIDE[path]
    return f"{PREFIX}h.{layer}.{BLOCK[path[1:]]}"
