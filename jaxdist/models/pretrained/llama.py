"""Llama, SmolLM2, Mistral, Qwen2 and Qwen3 as Hugging Face stores them, and `Llama`.

Grattafiori et al., The Llama 3 Herd of Models, 2024. arXiv:2407.21783
Allal et al., SmolLM2: When Smol Goes Big, 2025. arXiv:2502.02737
Yang et al., Qwen2 Technical Report, 2024. arXiv:2407.10671
Yang et al., Qwen3 Technical Report, 2025. arXiv:2505.09388
"""

import re
from collections.abc import Mapping
from math import prod
from typing import Any

import jax
import numpy as np
from flax.core import FrozenDict
from flax.traverse_util import flatten_dict

from jaxdist.errors import Refused
from jaxdist.models.llama import Llama, check_sizes, size_of_head
from jaxdist.models.pretrained import gpt2, known_values
from jaxdist.models.pretrained.tensor_files import Stacked, Tensors

Path = tuple[str, ...]
ARCHITECTURES = {
    "llama": "LlamaForCausalLM",
    "mistral": "MistralForCausalLM",
    "qwen2": "Qwen2ForCausalLM",
    "qwen3": "Qwen3ForCausalLM",
}
# The options for which the types have different defaults in transformers.
DEFAULTS = {
    "llama": {"max_position_embeddings": 2048},
    "mistral": {
        "max_position_embeddings": 131072,
        "num_key_value_heads": 8,
        "sliding_window": 4096,
    },
    "qwen2": {"max_position_embeddings": 32768, "num_key_value_heads": 32},
    "qwen3": {"max_position_embeddings": 32768, "num_key_value_heads": 32, "head_dim": 128},
}
# The names of the layers of a block, and of the other parameters, by their names in `Llama`.
BLOCK = {
    "attention_norm": "input_layernorm",
    "query": "self_attn.q_proj",
    "key": "self_attn.k_proj",
    "value": "self_attn.v_proj",
    "query_norm": "self_attn.q_norm",
    "key_norm": "self_attn.k_norm",
    "attention_out": "self_attn.o_proj",
    "mlp_norm": "post_attention_layernorm",
    "mlp_gate": "mlp.gate_proj",
    "mlp_up": "mlp.up_proj",
    "mlp_down": "mlp.down_proj",
}
OUTSIDE = {
    "token_embedding": "model.embed_tokens.weight",
    "final_norm": "model.norm.weight",
    "output_embedding": gpt2.OUTPUT,
}
UNUSED = r".*\.rotary_emb\.inv_freq"  # older versions of transformers stored it
SIZES = {
    "vocabulary": "vocab_size",
    "layers": "num_hidden_layers",
    "heads": "num_attention_heads",
    "width": "hidden_size",
    "hidden": "intermediate_size",
}
SCALING = "factor", "low_freq_factor", "high_freq_factor", "original_max_position_embeddings"
# The options that `model_of` reads, and those of which only some values are implemented.
READ = {
    *(
        *SIZES.values(),
        *gpt2.SPECIAL,
        "model_type",
        "max_position_embeddings",
        "num_key_value_heads",
    ),
    *(
        "head_dim",
        "rms_norm_eps",
        "tie_word_embeddings",
        "rope_theta",
        "rope_scaling",
        "rope_parameters",
    ),
}
FIXED: dict[str, tuple[Any, ...]] = {
    "hidden_act": ("silu", "swish"),
    "attention_dropout": (0.0, None),
    "partial_rotary_factor": (1.0, None),
    "is_causal": (True, None),
    **dict.fromkeys(("use_sliding_window", "rope_interleaved", "use_mrope"), (False, None)),
    **dict.fromkeys(("is_encoder_decoder", "add_cross_attention"), (False, None)),
    **dict.fromkeys(("quantization_config", "auto_map", "dual_chunk_attention_config"), (None, {})),
    "pruned_heads": ({}, None),
}
# The options that change neither logits nor gradients: labels, and how transformers stores or computes.
WITHOUT_EFFECT = (
    r"_.*|unsloth_.*|output_.*|return_dict.*|transformers[._].*|architectures|(torch_)?dtype|use_cache"
    r"|initializer_range|pretraining_tp|is_llama_config|max_window_layers|gradient_checkpointing|is_decoder"
    r"|id2label|label2id|problem_type|chunk_size_feed_forward|torchscript|tokenizer_class|name_or_path"
    r"|max_length|max_sequence_length"
)


def model_of(config: Mapping[str, Any], generation: Mapping[str, Any]) -> Llama:
    """The model that a config.json and a generation_config.json describe.

    Raises:
      Refused: an option is unknown, or has a value that is not implemented.
    """
    kind = config["model_type"]
    config = {**DEFAULTS[kind], **config}
    _check_options(config)
    sizes = {ours: config[theirs] for ours, theirs in SIZES.items()}
    head_size = config.get("head_dim")
    biased, padding = bool(config.get("attention_bias")), config.get("pad_token_id")
    base, scaling = _rope(config)
    model = Llama(
        **sizes,
        context=config["max_position_embeddings"],
        kv_heads=config.get("num_key_value_heads") or sizes["heads"],
        head_size=head_size,
        rope_base=base,
        rope_scaling=scaling,
        epsilon=config.get("rms_norm_eps", 1e-6),
        qkv_bias=biased or kind == "qwen2",
        out_bias=biased and kind != "qwen2",
        mlp_bias=bool(config.get("mlp_bias")),
        qk_norm=kind == "qwen3",
        tied=config.get("tie_word_embeddings", False),
        special_tokens=gpt2.special_tokens(config),
        generation_config=FrozenDict(generation),
    )
    check_sizes(model)
    return model.clone(
        head_size=None if size_of_head(model) * model.heads == model.width else head_size,
        padding_token=None if padding is None else padding % model.vocabulary,
    )


def _check_options(config: Mapping[str, Any]) -> None:
    kind = config["model_type"]
    known = {**FIXED, "layer_types": (["full_attention"] * config["num_hidden_layers"], None)}
    # Qwen names a window even if it uses none.
    read = {*READ, "mlp_bias" if kind == "llama" else "sliding_window", "attention_bias"}
    known |= {"sliding_window": (None,)} if kind == "llama" else {"mlp_bias": (False,)}
    if kind == "mistral":
        known |= {"sliding_window": (None,), "attention_bias": (False, None)}
    known_values.check(config, known, model="the models that jaxdist implements")
    for name, value in config.items():
        if (
            value is not None
            and name not in {*read, *known}
            and not re.fullmatch(WITHOUT_EFFECT, name)
        ):
            raise Refused(
                f"{name}={value!r} in config.json is not implemented; if it does not change the logits, "
                "remove it from a copy of the model's folder"
            )


def _rope(config: Mapping[str, Any]) -> tuple[float, Any]:
    """The base and the scaling of RoPE, as version 4 or version 5 of transformers writes them."""
    name = "rope_scaling" if config.get("rope_scaling") else "rope_parameters"
    given = {**(config.get(name) or {})}
    base = float(given.pop("rope_theta", config.get("rope_theta", 10_000)))
    kind = given.pop("rope_type", given.pop("type", "default"))
    if given.get("partial_rotary_factor") == 1:
        del given["partial_rotary_factor"]
    if {*given} != {"default": set(), "llama3": {*SCALING}}.get(kind):
        raise Refused(
            f"{name}={config[name]!r} in config.json is not implemented: expected the rope_type 'default', "
            f"or 'llama3' with {', '.join(SCALING)}"
        )
    return base, tuple(given[x] for x in SCALING) if given else None


def find_type(model: Llama) -> str:
    """The `model_type` under which transformers knows a model."""
    if model.qk_norm:
        return "qwen3"
    if model.qkv_bias and not model.out_bias:
        return "qwen2"
    was_mistral = model.source is not None and model.source.config.get("model_type") == "mistral"
    return "mistral" if was_mistral and not (model.qkv_bias or model.mlp_bias) else "llama"


def config_of(model: Llama, params: Mapping[Path, np.ndarray]) -> dict[str, Any]:
    """The config.json of a model, for versions 4 and 5 of transformers.

    Raises:
      Refused: no model of transformers has this combination of biases and norms.
    """
    kind = find_type(model)
    unequal = model.qkv_bias != model.out_bias
    if (unequal and kind != "qwen2") or (model.mlp_bias and kind != "llama"):
        raise Refused(
            f"transformers has no model with qkv_bias={model.qkv_bias}, out_bias={model.out_bias}, mlp_bias="
            f"{model.mlp_bias} and qk_norm={model.qk_norm}: expected those of Llama, Qwen2 or Qwen3"
        )
    scaling = model.rope_scaling and dict(zip(SCALING, model.rope_scaling, strict=True))
    return {
        "architectures": [ARCHITECTURES[kind]],
        "model_type": kind,
        **{theirs: getattr(model, ours) for ours, theirs in SIZES.items()},
        "max_position_embeddings": model.context,
        "num_key_value_heads": model.kv_heads,
        "head_dim": size_of_head(model),
        "hidden_act": "silu",
        "rms_norm_eps": model.epsilon,
        "rope_theta": model.rope_base,
        "rope_scaling": scaling and {"rope_type": "llama3", **scaling},
        **({"attention_bias": model.qkv_bias} if kind in ("llama", "qwen3") else {}),
        **({"sliding_window": None} if kind == "mistral" else {}),
        **({"mlp_bias": model.mlp_bias} if kind == "llama" else {}),
        "tie_word_embeddings": model.tied,
        "torch_dtype": "float32",
        "pad_token_id": model.padding_token,
        **{name: model.special_tokens.get(name) for name in ("bos_token_id", "eos_token_id")},
    }


def shapes_of(model: Any) -> dict[Any, Any]:
    """The shapes of the parameters of a `Llama` or a `GPT`, by their path."""
    tokens = jax.ShapeDtypeStruct((1, 1), np.int32)
    return flatten_dict(
        jax.eval_shape(lambda x: model.init(jax.random.key(0), x)["params"], tokens)
    )


def params_of(tensors: Tensors, model: Llama) -> dict[Path, Any]:
    """The parameters of `Llama` by their path, as views of the tensors.

    Raises:
      Refused: a tensor has another shape than config.json says.
    """

    def view(path: Path, name: str, shape: tuple[int, ...]) -> np.ndarray:
        inputs = input_axes(path)
        stored = (prod(shape[inputs:]), prod(shape[:inputs])) if inputs else shape
        stored = (prod(shape),) if path[-1] == "bias" else stored
        if (tensor := tensors[name]).shape != stored:
            raise Refused(
                f"{name} has the shape {tensor.shape}: expected {stored}, as config.json says"
            )
        return (tensor.T if inputs else tensor).reshape(shape)

    params: dict[Path, Any] = {}
    for path, x in shapes_of(model).items():
        if path[0] == "blocks":
            layers = [
                view(path, name_of(path, layer), x.shape[1:]) for layer in range(model.layers)
            ]
            params[path] = Stacked(layers, axis=0)
        else:
            params[path] = view(path, OUTSIDE[path[0]], x.shape)
    return params | gpt2.output_weights(tensors, params, tied=model.tied)


def tensor_of(path: Path, x: np.ndarray) -> np.ndarray:
    """A parameter of one block as transformers stores it."""
    inputs = input_axes(path)
    return x.reshape(prod(x.shape[:inputs]), -1).T if inputs else x.ravel()


def name_of(path: Path, layer: int | None = None) -> str:
    """The name in transformers of a parameter, or of one layer of it."""
    if layer is None:
        return OUTSIDE[path[0]]
    return f"model.layers.{layer}.{BLOCK[path[1]]}.{'bias' if path[2] == 'bias' else 'weight'}"


def input_axes(path: Path) -> int:
    """How many axes of a kernel are inputs, which transformers stores last; 0 for other parameters."""
    return 0 if path[-1] != "kernel" else 2 if path[-2] == "attention_out" else 1
