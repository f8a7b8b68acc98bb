"""Writes a model for transformers and inference servers, or its LoRA adapter for PEFT."""

import os
from collections.abc import Sequence
from types import ModuleType
from typing import Any

import jax
import numpy as np
from flax import linen as nn
from flax.traverse_util import flatten_dict, unflatten_dict
from jax.typing import DTypeLike

from jaxdist.errors import Refused
from jaxdist.models import lora
from jaxdist.models.gpt import GPT
from jaxdist.models.llama import Llama
from jaxdist.models.pretrained import (
    PREPROCESSOR,
    Pixels,
    Pretrained,
    Trained,
    base_models,
    described,
    folder_writing,
    gpt2,
    layer_tensors,
    llama,
    peft,
    resnet,
    source_files,
    tokenizer_settings,
    vit,
)
from jaxdist.models.pretrained.folder_writing import SHARD_BYTES, as_text
from jaxdist.models.pretrained.hub import CONFIG, END, GENERATION, SENTENCEPIECE, TOKENIZER
from jaxdist.models.pretrained.tensor_files import checked_dtype
from jaxdist.models.resnet import ResNet
from jaxdist.models.vit import ViT
from jaxdist.storage import paths, privacy_statement
from jaxdist.storage.tensor_writing import Tensor, wrap_array
from jaxdist.type_aliases import Params
from jaxdist.utils.result_warnings import warn

MODELS: dict[type[nn.Module], ModuleType] = {GPT: gpt2, Llama: llama, ViT: vit, ResNet: resnet}


def save_pretrained(
    folder: str | os.PathLike[str],
    model: nn.Module | Trained | Pretrained,
    params: Params = None,
    tokenizer: Any = None,
    *,
    pixels: Pixels | None = None,
    classes: Sequence[str] | None = None,
    dtype: DTypeLike = "float32",
    shard_bytes: int = SHARD_BYTES,
) -> None:
    """Writes a model into a folder that transformers opens: `AutoModelForCausalLM.from_pretrained(folder)`.

    A language model is converted and written one tensor at a time. If it comes from `load_pretrained`, it
    keeps the other options of its config, its licenses, and `tokenizer.model`, `vocab.json` and `merges.txt`
    unless `tokenizer` has another vocabulary. A Qwen2 with a tokenizer of another kind is written as a Llama
    with the same logits, because transformers would replace that tokenizer. The tensors of a ResNet get
    timm's names, but loading such a folder in timm has not been tested.

    Args:
      folder: a path or a URL; created if missing. An earlier model is replaced when the new one is complete.
      model: a model of a family that `load_pretrained` knows. Or `jd.load_model(RUN)` of a run that has
        trained a `Llama` or a `GPT` with `jd.tasks.text`: it has the parameters and the tokenizer, too. Or
        everything that `load_pretrained` returns, for example `loaded._replace(params=params)`.
      params: its parameters, for example `trainer.readout(state)`; those of `jd.models.lora` are merged.
      tokenizer: that of `load_pretrained`, or None. Its chat template is written too.
      pixels: as in `Pretrained`, for image models.
      classes: the names of the classes, for image models.
      dtype: that of the weights in the files. LoRA is merged in float32 before they are rounded.
      shard_bytes: a larger model is split into files of at most this size, with an index. A tensor is never
        split.

    Raises:
      Refused: the model is of another family or has another number of classes, or the folder has an adapter
        or the base model of the run.
    """
    dtype = checked_dtype(dtype)
    statement = getattr(model, "privacy", "")
    if not shard_bytes >= 1:
        raise Refused(
            f"shard_bytes={shard_bytes}: expected a positive size; write shard_bytes={SHARD_BYTES}"
        )
    if not isinstance(model, nn.Module | Pretrained):
        base_models.check_target(model.metadata, paths.folder(_path(folder)))
    if not isinstance(model, nn.Module):
        whole = model if isinstance(model, Pretrained) else described(model)
        model, params, tokenizer, pixels, classes = whole
    family = MODELS.get(type(model))
    if family is None:
        names = ", ".join(f"jd.models.{known.__name__}" for known in MODELS)
        raise Refused(
            f"{type(model).__name__} cannot be saved as a pretrained model: expected {names}"
        )
    if isinstance(model, GPT | Llama) and tokenizer is not None:
        model = gpt2.with_end(model, tokenizer)
    is_qwen2 = isinstance(model, Llama) and llama.find_type(model) == "qwen2"
    if is_qwen2 and tokenizer is not None and not tokenizer_settings.suits_qwen2(tokenizer):
        model, params = _convert_to_llama(model, params)
    config, tensors = _stored_form(family, model, params, dtype)
    if dtype != np.float32:
        config["torch_dtype"] = dtype.name
    if classes is not None and family not in (gpt2, llama):
        outputs = getattr(model, "classes", 0)
        if len(classes) != outputs:
            raise Refused(f"classes={[*classes]}: expected {outputs} names, one for each logit")
        config |= family.labelled(classes)
    texts: dict[str, str | bytes] = {}
    if isinstance(model, GPT | Llama):
        config = source_files.complete_config(config, model.source)
        texts |= source_files.select_files(model.source, tokenizer)
        if model.generation_config:
            texts[GENERATION] = as_text(model.generation_config.unfreeze())
    texts |= _tokenizer_files(model, tokenizer, lists_added_tokens=SENTENCEPIECE in texts)
    if pixels is not None and family is resnet:
        config["pretrained_cfg"] = dict(zip(("mean", "std"), map(list, pixels), strict=True))
    elif pixels is not None and family is vit:
        named = dict(zip(("image_mean", "image_std"), map(list, pixels), strict=True))
        size = dict.fromkeys(("height", "width"), config["image_size"])
        about_images = {"image_processor_type": "ViTImageProcessor", "size": size, **named}
        texts[PREPROCESSOR] = as_text(about_images)
    texts[CONFIG] = as_text(config)
    target = paths.folder(_path(folder))
    folder_writing.check_folder(target, is_adapter=False)
    with privacy_statement.replace_statement(target / privacy_statement.FILE, statement):
        folder_writing.write_model(target, tensors, texts, shard_bytes=shard_bytes)


def save_adapter(
    folder: str | os.PathLike[str],
    model: nn.Module | Trained | Pretrained,
    params: Params = None,
    tokenizer: Any = None,
    *,
    base_model: str | None = None,
    dtype: DTypeLike = "float32",
) -> None:
    """Writes only the LoRA matrices of a `Llama` or a `GPT`, for `PeftModel.from_pretrained(base, folder)`.

    `load_pretrained(name, adapter=folder)` reads them back. A warning says if vLLM and llama.cpp cannot.

    Args:
      folder: a path or a URL; created if missing.
      model: the model, `jd.load_model(RUN)`, or what `load_pretrained` returns; see `save_pretrained`.
      params: the parameters of `jd.models.lora`.
      tokenizer: that of `load_pretrained`, or None. Its chat template is written too.
      base_model: the name or folder of the frozen model, by which PEFT finds it. None means that of the run
        or of the result of `load_pretrained`, if it is known.
      dtype: that of the matrices in the file.

    Raises:
      Refused: the parameters have no LoRA matrices, or the folder has a whole model.

    Example:
      >>> import tempfile
      >>> model, tokens = GPT(vocabulary=11, context=8, layers=2, heads=2, width=4), np.array([[3, 1]])
      >>> base = jax.eval_shape(model.init, jax.random.key(0), tokens)["params"]
      >>> params = lora.init(model, base, tokens, rank=2, key=jax.random.key(1), layers=["qkv"])
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     save_adapter(folder, model, params)
      ...     sorted(os.listdir(folder))
      ['adapter_config.json', 'adapter_model.safetensors']
    """
    dtype = checked_dtype(dtype)
    statement = getattr(model, "privacy", "")
    if not isinstance(model, nn.Module | Pretrained):
        if (merged := model.metadata.get("merged_adapter")) and not base_model:
            raise Refused(
                f"the run has merged the adapter {merged} into its frozen weights, which PEFT would not do: "
                f"export the whole model, or train that adapter further with --adapter {merged}"
            )
        if model.metadata.get("has_other_base") and not base_model:
            raise Refused(
                f"the run's frozen weights are not those of {model.metadata['base_model']}, so its adapter "
                "would not fit that model: export the whole model"
            )
        base_model, model = base_model or model.metadata.get("base_model"), described(model)
    if isinstance(model, Pretrained):
        model, params, tokenizer, *_ = model
        base_model = base_model or getattr(model, "name_or_path", None)
    if "lora" not in (params or {}):
        raise Refused(
            "the parameters have no LoRA matrices: write save_pretrained for a whole model"
        )
    config, arrays = peft.stored_form(model, params["lora"], base_model and str(base_model))
    tensors = {name: wrap_array(x)._replace(dtype=dtype) for name, x in arrays.items()}
    texts = {**_tokenizer_files(model, tokenizer), peft.CONFIG: as_text(config)}
    # An adapter has no config.json that could name the tokens at which the tuned model stops.
    if isinstance(model, GPT | Llama) and (
        generation := model.generation_config or model.special_tokens
    ):
        texts[GENERATION] = as_text(generation.unfreeze())
    target = paths.folder(_path(folder))
    folder_writing.check_folder(target, is_adapter=True)
    with privacy_statement.replace_statement(target / privacy_statement.FILE, statement):
        folder_writing.write_adapter(target, tensors, texts)
    if peft.TOKENS in config:
        warn(
            "PEFT loads this adapter, but vLLM and llama.cpp cannot, because it has trained rows of the "
            "embedding; for them, export the merged model: jaxdist export RUN --to FOLDER --transformers, or "
            "jd.models.save_pretrained"
        )


def _path(folder: Any) -> Any:
    """Converts any local path to a text, and keeps one in object storage."""
    return folder if hasattr(folder, "fs") else os.fspath(folder)


def _convert_to_llama(model: Any, params: Params) -> tuple[Llama, Params]:
    """A Qwen2 as a Llama, whose attention also has a bias for its output."""
    flat: dict[Any, Any] = flatten_dict(params)
    root = ("base",) if "lora" in params else ()
    flat[*root, "blocks", "attention_out", "bias"] = np.zeros((model.layers, model.width), "f4")
    return model.clone(out_bias=True), unflatten_dict(flat)


def _stored_form(
    family: ModuleType, model: Any, params: Params, dtype: Any
) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """The config and the tensors of a model, with LoRA merged in."""
    base, matrices = (params["base"], params["lora"]) if "lora" in params else (params, {})
    if family in (gpt2, llama):
        flat: dict[Any, Any] = flatten_dict({x: base[x] for x in base if x != lora.REFERENCE})
        return family.config_of(model, {}), layer_tensors.tensors_of(family, flat, matrices, dtype)
    wide = jax.tree.map(lambda x: np.asarray(x, np.float32), {"base": base, "lora": matrices})
    flat = flatten_dict(lora.merge(wide))
    return family.config_of(model, flat), {
        name: wrap_array(x)._replace(dtype=dtype if x.dtype.kind == "f" else x.dtype)
        for name, x in family.tensors_of(flat, model).items()
    }


def _tokenizer_files(
    model: Any, tokenizer: Any, *, lists_added_tokens: bool = False
) -> dict[str, str]:
    if tokenizer is None:
        return {}
    texts = {TOKENIZER: tokenizer_settings.file_of(tokenizer)}
    settings = tokenizer_settings.to_save(tokenizer, is_gpt=isinstance(model, GPT))
    is_qwen = isinstance(model, Llama) and llama.find_type(model).startswith("qwen")
    if is_qwen and tokenizer_settings.plain(tokenizer).token_to_id(END) is None:
        # Otherwise transformers adds that token, for which the model has no row.
        settings = dict.fromkeys(("eos_token", "pad_token", "unk_token")) | settings
    if lists_added_tokens:  # A reader of tokenizer.model finds these only here.
        settings[tokenizer_settings.LISTED] = tokenizer_settings.list_added_tokens(tokenizer)
    if settings:
        texts[tokenizer_settings.FILE] = as_text(settings)
    return texts
