"""LoRA adapters as Hugging Face's PEFT stores them, and the matrices of `jd.models.lora`.

Kalajdzievski, A Rank Stabilization Scaling Factor for Fine-Tuning with LoRA, 2023. arXiv:2312.03732
"""

import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
from flax.traverse_util import unflatten_dict

from jaxdist.errors import Refused
from jaxdist.models import lora
from jaxdist.models.gpt import GPT
from jaxdist.models.llama import Llama
from jaxdist.models.lora import Factors
from jaxdist.models.pretrained import gpt2, hub, llama
from jaxdist.models.pretrained.tensor_files import Tensors, tensors_of
from jaxdist.type_aliases import Params
from jaxdist.utils.result_warnings import warn

CONFIG, WEIGHTS = "adapter_config.json", "adapter_model.safetensors"
BASE = "base_model_name_or_path"
TENSOR = "base_model.model.{module}.lora_{matrix}.weight"
TOKENS, ROWS = (
    "trainable_token_indices",
    "base_model.model.{module}.token_adapter.trainable_tokens_delta",
)
# The options that are used, with their types.
READ: dict[str, Any] = {
    "r": int,
    TOKENS: list | dict,
    "use_rslora": bool,
    "layers_to_transform": int | list,
    **dict.fromkeys((BASE, "revision"), str),
    **dict.fromkeys(("lora_alpha", "lora_dropout"), int | float),
    **dict.fromkeys(("rank_pattern", "alpha_pattern"), dict),
    **dict.fromkeys(("target_modules", "exclude_modules"), str | list),
}
# The values that are implemented of other options. Any option that is not listed must be switched off.
FIXED: dict[str, tuple[Any, ...]] = {
    "peft_type": ("LORA",),
    "task_type": ("CAUSAL_LM",),
    "bias": ("none",),
    "layers_pattern": ("layers", ["layers"], "h", ["h"]),
    # PiSSA, OLoRA, LoftQ and others change the weights of the base model too.
    "init_lora_weights": (True, "gaussian", "eva", "orthogonal"),
}
# Labels, and settings of features that are off. PEFT corrects fan_in_fan_out from the type of each layer.
WITHOUT_EFFECT = (
    "peft_version|auto_mapping|inference_mode|runtime_config|eva_config|megatron_core|qalora_group_size"
    "|fan_in_fan_out|ensure_weight_tying"
)
MERGE = "merge the adapter with PEFT's merge_and_unload(), and load the result"


def read_config(folder: Path) -> dict[str, Any]:
    """The options of an adapter that are not null.

    Raises:
      Refused: the folder has no adapter, or an option is invalid or not implemented.
    """
    if missing := [name for name in (CONFIG, WEIGHTS) if not (folder / name).exists()]:
        raise Refused(f"{folder} has no {missing[0]}: expected a LoRA adapter in PEFT's format")
    config = {name: x for name, x in hub.read_json(folder / CONFIG).items() if x is not None}
    for name, value in config.items():
        if name in READ and not isinstance(value, READ[name]):
            kind = getattr(READ[name], "__name__", READ[name])
            raise Refused(f"{name}={value!r} in {folder / CONFIG}: expected the type {kind}")
        is_known = name in READ or re.fullmatch(WITHOUT_EFFECT, name)
        if value and not is_known and value not in FIXED.get(name, ()):
            raise Refused(f"{name}={value!r} in {folder / CONFIG} is not implemented; {MERGE}")
    return config


def read(folder: Path, model: Any, *, is_trained: bool) -> Params:
    """The `params["lora"]` of an adapter for a model.

    The blocks share one array for each kind of layer. A block with a lower rank or without LoRA is filled up
    with zeros in both matrices, which therefore get no gradient.

    Raises:
      Refused: the adapter does not fit the model or its own config; see also `read_config`.
    """
    config, kernels = read_config(folder), _kernels(model)
    stored = Tensors(tensors_of(folder / WEIGHTS))
    modules = {path: _modules(model, path) for path in kernels}
    matrices = {}
    try:
        targets = _targets(config, [*modules.values()])
        for path, (inputs, outputs) in kernels.items():
            absent = Factors(np.zeros((inputs, 0)), np.zeros((0, outputs)), 0.0)
            blocks = [
                _read_factors(stored, config, name, inputs, outputs) if name in targets else absent
                for name in modules[path]
            ]
            if targets.intersection(modules[path]):
                a, b, (scale, *_) = zip(*_uniform(blocks), strict=True)
                rank = len(b[0])
                matrices[path] = {"a": np.stack(a), lora.name_of_b(rank, scale * rank): np.stack(b)}
    except re.error as error:
        raise Refused(
            f"{error.pattern!r} in {CONFIG} is not a regular expression: {error}"
        ) from None
    matrices |= _read_rows(stored, config.get(TOKENS) or {}, model)
    if stored.unread:
        raise Refused(
            f"{folder / WEIGHTS} has {min(stored.unread)}: expected only LoRA matrices of the target_modules "
            f"in the model's {model.layers} blocks; check the base model, or {MERGE}"
        )
    if is_trained and (rate := config.get("lora_dropout")):
        warn(
            f"lora_dropout={rate} in {folder / CONFIG}: jaxdist trains without dropout",
            stacklevel=3,
        )
    return unflatten_dict(matrices)


def stored_form(
    model: Any, matrices: Params, base_model: str | None
) -> tuple[dict[str, Any], dict[str, np.ndarray]]:
    """The config and the tensors of an adapter, with one rank and one alpha for all layers."""
    layers, tensors, absent = lora.factors(matrices), {}, []
    uniform = _uniform([*layers.values()])
    for path, (a, b, _) in zip(layers, uniform, strict=True):
        for module, *pair in zip(_modules(model, path), a, b, strict=True):
            if not any(x.any() for x in pair):  # `read` has filled up a block without LoRA
                absent.append(module)
                continue
            for matrix, x in zip("AB", pair, strict=True):
                tensors[TENSOR.format(module=module, matrix=matrix)] = x.T
    tokens = {}
    for name, rows in lora.rows(matrices).items():
        module = _embeddings(model)[name]
        tokens[module.split(".")[-1]] = [*rows]
        tensors[ROWS.format(module=module)] = np.stack([*rows.values()])
    rank = uniform[0].a.shape[-1]
    alpha = float(f"{uniform[0].scale * rank:.12g}")
    is_gpt = isinstance(model, GPT)  # which has two layers named c_proj
    names = [_modules(model, path)[0].split(".")[-2 if is_gpt else -1 :] for path in layers]
    return {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        BASE: base_model,
        "r": rank,
        "lora_alpha": int(alpha) if alpha.is_integer() else alpha,
        "target_modules": sorted(map(".".join, names)),
        **({"exclude_modules": absent} if absent else {}),
        **({TOKENS: tokens} if tokens else {}),
        "lora_dropout": 0.0,
        "bias": "none",
        "fan_in_fan_out": is_gpt,
        "inference_mode": True,
    }, tensors


def padding(matrices: Params) -> int:
    """The number of zeros with which `read` has filled up the matrices, and which never get a gradient."""
    return sum(
        int((~a.any(-2) & ~b.any(-1)).sum()) * (a.shape[-2] + b.shape[-1])
        for a, b, _ in lora.factors(matrices).values()
        if isinstance(a, np.ndarray)
    )


def layer_names(model: GPT | Llama, names: Sequence[str]) -> list[str]:
    """The names of layers in a model, from those in PEFT or in the model.

    >>> layer_names(Llama(), ["q_proj", "mlp_up"]), layer_names(GPT(), ["c_proj"])
    (['query', 'mlp_up'], ['attention_out', 'mlp_down'])
    """
    known = {path[-1]: _modules(model, path)[0].split(".", 3)[-1] for path in _kernels(model)}
    layers = []
    for name in [names] if isinstance(names, str) else names:
        if not (
            same := [x for x, module in known.items() if x == name or _matches([name], module)]
        ):
            listed = ", ".join(f"{x} ({module.split('.')[-1]})" for x, module in known.items())
            raise Refused(f"the model has no layer {name!r} for LoRA: expected some of {listed}")
        layers += same
    return layers


def _family(model: Any) -> ModuleType:
    if not isinstance(model, GPT | Llama):
        raise Refused(
            f"an adapter for a {type(model).__name__} is not implemented: expected a Llama or a GPT"
        )
    return gpt2 if isinstance(model, GPT) else llama


def _kernels(model: Any) -> dict[tuple[str, ...], tuple[int, int]]:
    """The inputs and outputs of each dense layer of a block, by its path."""
    _family(model)
    sizes = {}
    for path, x in llama.shapes_of(model).items():
        if axes := llama.input_axes(path):
            sizes[path[:-1]] = math.prod(x.shape[1 : 1 + axes]), math.prod(x.shape[1 + axes :])
    return sizes


def _modules(model: Any, path: tuple[str, ...]) -> list[str]:
    """The name in transformers of a dense layer in each block."""
    name_of = _family(model).name_of
    return [name_of((*path, "kernel"), i).removesuffix(".weight") for i in range(model.layers)]


def _embeddings(model: Any) -> dict[str, str]:
    """The names in transformers of a model's embeddings."""
    names = lora.EMBEDDINGS[: 1 if model.tied else 2]
    return {name: _family(model).name_of((name,)).removesuffix(".weight") for name in names}


def _read_rows(stored: Tensors, given: Any, model: Any) -> dict[tuple[str, ...], Any]:
    """The trained rows of the embeddings. A list of tokens is for the input embedding."""
    modules, tables = _embeddings(model), {}
    for end, tokens in (
        given if isinstance(given, dict) else {modules["token_embedding"]: given}
    ).items():
        name = next((name for name, module in modules.items() if _matches([end], module)), "")
        tensor = ROWS.format(module=modules.get(name))
        are_tokens = isinstance(tokens, list) and all(x in range(model.vocabulary) for x in tokens)
        if not (
            are_tokens and tensor in stored and stored[tensor].shape == (len(tokens), model.width)
        ):
            raise Refused(
                f"{TOKENS}={given!r:.80} in {CONFIG}: expected tokens of {' or '.join(modules.values())}, "
                f"each with a row in {WEIGHTS}; check the base model, or {MERGE}"
            )
        rows = zip(tokens, np.array(stored[tensor], np.float32), strict=True)
        tables[name,] = {f"{lora.ROW}{int(token)}": row for token, row in rows}
    return tables


def _matches(names: str | Sequence[str], module: str) -> bool:
    """PEFT takes one text for a regular expression, and a list for the ends of names."""
    if isinstance(names, str):
        return names.lower() == "all-linear" or bool(re.fullmatch(names, module))
    return any(f".{module}".endswith(f".{name}") for name in names)


def _targets(config: Mapping[str, Any], modules: Sequence[Sequence[str]]) -> set[str]:
    """The modules to which PEFT adds LoRA."""
    blocks = {module: i for of_kind in modules for i, module in enumerate(of_kind)}
    names = config.get("target_modules", r".*\.(q_proj|v_proj|c_attn)")
    chosen = np.ravel(config.get("layers_to_transform", [])).tolist()
    listed = [] if isinstance(names, str) else names
    targets = {
        module
        for module, block in blocks.items()
        if _matches(names, module)
        and not _matches(config.get("exclude_modules", []), module)
        and (not chosen or block in chosen or module in listed)
    }
    unknown = [name for name in listed if not any(_matches([name], module) for module in blocks)]
    if unknown or not targets:
        known = ", ".join(sorted({module.split(".")[-1] for module in blocks}))
        raise Refused(
            f"target_modules in {CONFIG} has {unknown or names!r}: expected some of {known} in the model's "
            f"blocks; check the base model, or {MERGE}"
        )
    return targets


def _read_factors(
    stored: Tensors, config: Mapping[str, Any], module: str, inputs: int, outputs: int
) -> Factors:
    def setting(name: str, patterns: str) -> Any:
        given = (
            x
            for end, x in config.get(patterns, {}).items()
            if re.fullmatch(rf"(.*\.)?({end})", module)
        )
        value = next(given, config.get(name, 8))  # PEFT's default for both
        if not (isinstance(value, READ[name]) and 0 < value < math.inf):
            raise Refused(f"{name}={value!r} for {module} in {CONFIG}: expected a positive number")
        return value

    def transposed(matrix: str, *shape: int) -> np.ndarray:
        name = TENSOR.format(module=module, matrix=matrix)
        if name not in stored or stored[name].shape != shape:
            has = f"{name} of the shape {stored[name].shape}" if name in stored else f"no {name}"
            raise Refused(
                f"{WEIGHTS} has {has}: expected the shape {shape}; check the base model and {CONFIG}"
            )
        return stored[name].T

    rank, alpha = setting("r", "rank_pattern"), setting("lora_alpha", "alpha_pattern")
    scale = alpha / (math.sqrt(rank) if config.get("use_rslora") else rank)
    return Factors(transposed("A", rank, inputs), transposed("B", outputs, rank), scale)


def _uniform(layers: Sequence[Factors]) -> list[Factors]:
    """The same updates in float32, with the rank and the scale of the layer that has the highest rank."""
    rank, scale = max((x.a.shape[-1], x.scale) for x in layers)

    def padded(matrix: Any) -> np.ndarray:
        result = np.zeros((*matrix.shape[:-1], rank), np.float32)
        result[..., : matrix.shape[-1]] = matrix
        return result

    return [
        Factors(
            padded(x.a),
            np.ascontiguousarray(padded(np.asarray(x.b).mT).mT) * (x.scale / scale),
            scale,
        )
        for x in layers
    ]
