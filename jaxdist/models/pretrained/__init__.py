"""Pretrained models, by their name on Hugging Face or from a folder; `saving` writes them.

Each family has a file that maps its tensors to the parameters of a model of jaxdist, and back.
"""

import os
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple, Protocol

import jax
from flax import linen as nn
from flax.core import FrozenDict
from flax.traverse_util import unflatten_dict
from jax.sharding import Mesh, NamedSharding
from jax.typing import DTypeLike

from jaxdist.errors import Refused
from jaxdist.models.gpt import GPT, gpt_sharding
from jaxdist.models.llama import Llama
from jaxdist.models.planning import needs_weights
from jaxdist.models.pretrained import (
    base_models,
    gpt2,
    hub,
    layer_tensors,
    llama,
    peft,
    resnet,
    source_files,
    tokenizer_settings,
    vit,
)
from jaxdist.models.pretrained.hub import CONFIG, GENERATION, read_json
from jaxdist.models.pretrained.tensor_files import checked_dtype, files_in, read, tensors
from jaxdist.models.vocabulary import enlarge_embeddings
from jaxdist.storage import loaded_models
from jaxdist.type_aliases import Params
from jaxdist.utils.result_warnings import warn

Pixels = tuple[Sequence[float], Sequence[float]]
PREPROCESSOR = "preprocessor_config.json"
# By the `model_type` in config.json; timm writes none.
FAMILIES: dict[str, ModuleType] = {"gpt2": gpt2, "vit": vit, "": resnet}
FAMILIES |= dict.fromkeys(llama.ARCHITECTURES, llama)


class Trained(Protocol):
    """The trained model of a run, as `jd.load_model` returns it."""

    @property
    def params(self) -> Params:
        """The parameters."""
        ...

    @property
    def metadata(self) -> Mapping[str, Any]:
        """`Task.metadata`."""
        ...


class Pretrained(NamedTuple):
    """A model with its weights.

    Attributes:
      model: the Flax module: `model.apply({"params": params}, inputs)` returns the logits.
      params: its parameters.
      tokenizer: a `tokenizers.Tokenizer`: `tokenizer.encode("a text").ids`; None for image models. Like a
        tokenizer of transformers, it has the model's `chat_template` as an attribute.
      pixels: mean and standard deviation of the red, green and blue in the training images: the model expects
        `(image / 255 - mean) / deviation`. None means not known.
      classes: the names of the classes, for image models. None means not known.
    """

    model: nn.Module
    params: Params
    tokenizer: Any = None
    pixels: Pixels | None = None
    classes: tuple[str, ...] | None = None


def load_pretrained(
    name: str | os.PathLike[str],
    *,
    mesh: Mesh | None = None,
    dtype: DTypeLike = "float32",
    adapter: str | os.PathLike[str] | None = None,
    weights: bool = True,
) -> Pretrained:
    """Loads a model by its name on Hugging Face, or from a folder.

    It reads Llama, SmolLM2 (`HuggingFaceTB/SmolLM2-135M-Instruct`), Qwen2, Qwen3, Mistral without a sliding
    window, GPT-2 (`distilbert/distilgpt2`), vision transformers (`google/vit-base-patch16-224`), ResNets of
    timm (`timm/resnet18.a1_in1k`), and what was fine-tuned from them. A named model is downloaded once,
    into the cache of Hugging Face. The weights may be in several files. The running statistics of a ResNet
    are part of its scales, see `jd.models.ResNet`.

    Args:
      name: the name, or a folder with `config.json` and `*.safetensors`, as `save_pretrained` writes it, here
        or in transformers. If it has a LoRA adapter of PEFT, that is merged into the model next to it, or
        else into the base model that it names.
      mesh: the devices of a worker that is spread over several, with axes "fsdp" and "model" as in
        `jd.models.gpt_sharding`: each device then reads only its part of the weights. None means NumPy
        arrays.
      dtype: that of the parameters, whatever the files have. `"bfloat16"` halves the memory of weights that
        stay frozen; trained ones get master weights in float32.
      adapter: the name or folder of a LoRA adapter in PEFT's format, which is not merged, so that it can be
        trained further. The parameters are then those of `jd.models.lora`, and the tokenizer is the
        adapter's if it has one. It may be `name` itself. It is rejected if it names another base model.
      weights: False returns a `jax.ShapeDtypeStruct` for each weight. Those of a language model are not even
        downloaded. See `jd.models.needs_weights`.

    Raises:
      Refused: there is no such model, no network, a damaged file, a model of another family, or an option
        in config.json or adapter_config.json that is not implemented.

    Example:
      `load_pretrained` reads back what `save_pretrained` wrote:

      >>> import jax, jax.numpy as jnp, tempfile
      >>> from jaxdist.models import save_pretrained
      >>> import numpy as np
      >>> model = GPT(vocabulary=11, context=8, layers=2, heads=2, width=4)
      >>> tokens = jnp.array([[3, 1, 4]])
      >>> params = jax.jit(model.init)(jax.random.key(0), tokens)["params"]
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     save_pretrained(folder, model, params)
      ...     loaded = load_pretrained(folder)
      >>> loaded.model == model, loaded.tokenizer
      (True, None)
      >>> jax.tree.all(jax.tree.map(np.array_equal, loaded.params, params))
      True
    """
    dtype = checked_dtype(dtype)
    trained = None if adapter is None else hub.folder_of(os.fspath(adapter), weights=False)
    check = partial(_check_supported, name)
    named_folder = hub.folder_of(os.fspath(name), weights=weights, check=check)
    folder = _base_folder(named_folder, weights=weights, check=check)
    config = read_json(folder / CONFIG)
    folders = [*dict.fromkeys(x for x in (trained, named_folder, folder) if x)]
    loaded_models.remember(*folders)
    generation = next((read_json(x / GENERATION) for x in folders if (x / GENERATION).exists()), {})
    family = _family_of(name, config)
    is_language = family in (gpt2, llama)
    if not weights and not is_language:  # its config does not have all shapes
        folder = hub.folder_of(os.fspath(name), check=check)
    try:
        model = _model_of(family, config, generation)
        leaves = (
            llama.shapes_of(model)
            if is_language and not weights
            else _leaves(family, folder, model)
        )
    except KeyError as error:
        raise Refused(f"{folder} has no {error} in its {CONFIG} or its weights") from None
    tokenizer = _tokenizer(config, folders)
    if is_language and tokenizer is not None and (trained or (named_folder / peft.CONFIG).exists()):
        # An adapter may have rows for tokens that its base model lacks.
        model = model.clone(vocabulary=max(model.vocabulary, tokenizer.get_vocab_size()))
        tables = {path[0]: x for path, x in leaves.items() if len(path) == 1}
        tables = enlarge_embeddings(tables, model.vocabulary)
        leaves = {**leaves, **{(name,): x for name, x in tables.items()}}
    matrices = trained and peft.read(trained, model, is_trained=True)
    if is_language:
        base = base_models.name_of(os.fspath(name), named_folder, trained, folder=folder)
        model = model.clone(name_or_path=base)
    if (
        weights
        and (named_folder / peft.CONFIG).exists()
        and not (trained and trained.samefile(named_folder))
    ):
        leaves = layer_tensors.with_merged(leaves, peft.read(named_folder, model, is_trained=False))
    mesh = mesh if needs_weights() else None  # each simulated worker would get a copy
    params = unflatten_dict(
        {
            path: _read(path, x, mesh, dtype) if weights else jax.ShapeDtypeStruct(x.shape, dtype)
            for path, x in leaves.items()
        }
    )
    params = {"base": params, "lora": matrices} if matrices else params
    classes = None if is_language else family.classes_of(config)
    _name_unused(folders, tokenizer)
    if is_language:
        model = model.clone(source=source_files.read_source(config, folders, tokenizer))
    return Pretrained(
        model, params, tokenizer, _pixels(folder, config), tuple(classes) if classes else None
    )


def _family_of(name: str | os.PathLike[str], config: Mapping[str, Any]) -> ModuleType:
    kind = config.get("model_type", "" if "architecture" in config else "unknown")
    if kind not in FAMILIES:
        raise Refused(
            f"{name} is a model of type {kind}: expected Llama, Mistral, Qwen2, Qwen3, GPT-2, ViT or a "
            'ResNet of timm; for another family, see "Your own model" in docs/training/language_models.md, '
            "or docs/training/models.md"
        )
    return FAMILIES[kind]


def _check_supported(name: str | os.PathLike[str], folder: Path) -> None:
    """Rejects a model by its config.json. A folder with only an adapter has none."""
    if (folder / peft.CONFIG).exists():
        peft.read_config(folder)
        if not (folder / CONFIG).exists():
            return
    config = read_json(folder / CONFIG)
    try:
        _model_of(_family_of(name, config), config, {})
    except KeyError as error:
        raise Refused(f"{folder} has no {error} in its {CONFIG}") from None


def _base_folder(folder: Path, *, weights: bool, check: Callable[[Path], None]) -> Path:
    """The folder itself, or that of the base model if it has only an adapter."""
    has_model = (folder / CONFIG).exists() and (not weights or files_in(folder))
    if has_model or not (folder / peft.CONFIG).exists():
        return folder
    config = peft.read_config(folder)
    fix = f'name the model: load_pretrained(MODEL, adapter="{folder}")'
    if not config.get(peft.BASE):
        raise Refused(f"the adapter in {folder} has no {peft.BASE}; {fix}")
    try:
        revision = config.get("revision")
        base = hub.folder_of(config[peft.BASE], weights=weights, revision=revision, check=check)
    except Refused as error:
        raise Refused(f"the adapter in {folder} needs its base model, but {error}; {fix}") from None
    if (base / peft.CONFIG).exists():
        raise Refused(f"the base model of the adapter in {folder} has an adapter too; {fix}")
    return base


def _leaves(family: ModuleType, folder: Path, model: nn.Module) -> layer_tensors.Leaves:
    """The parameters in a folder by their path, not yet read."""
    stored = tensors(folder)
    leaves = family.params_of(stored, model)
    if left := sorted(name for name in stored.unread if not re.fullmatch(family.UNUSED, name)):
        raise Refused(
            f"{folder} has {left[0]}, for which the {type(model).__name__} has no place: expected the "
            f"weights that {CONFIG} describes"
        )
    return leaves


def _tokenizer(config: Mapping[str, Any], folders: Sequence[Path]) -> Any:
    """The tokenizer of the first folder that has one, with the settings of the folders up to it, or None."""
    settings: dict[str, Any] = {}
    for folder in folders:
        settings = tokenizer_settings.in_folder(folder) | settings
        if (tokenizer := hub.tokenizer(folder)) is not None:
            return tokenizer_settings.completed(tokenizer, settings, config.get("model_type"))
    return None


def _name_unused(folders: Sequence[Path], tokenizer: Any) -> None:
    """Warns of the files that transformers would use, and that have not been read."""
    names, fix = [hub.CUSTOM_GENERATE], ""
    if tokenizer is None:
        names += [hub.SENTENCEPIECE, *tokenizer_settings.FILES, tokenizer_settings.TEMPLATES]
        fix = f"; a tokenizer needs {hub.TOKENIZER}, which tokenizer.save_pretrained of transformers writes"
    if unused := [str(x / name) for x in folders for name in names if (x / name).exists()]:
        warn(f"jaxdist neither uses nor exports {', '.join(unused)}{fix}", stacklevel=3)


def about(model: GPT | Llama, tokenizer: Any) -> dict[str, Any]:
    """The config and tokenizer of a language model as JSON, for `Task.metadata`."""
    metadata: dict[str, Any] = {}
    if tokenizer is not None:
        model = gpt2.with_end(model, tokenizer)
        metadata["tokenizer"] = tokenizer_settings.file_of(tokenizer)
        if settings := tokenizer_settings.to_save(tokenizer, is_gpt=isinstance(model, GPT)):
            metadata["tokenizer_config"] = settings
        if remark := tokenizer_settings.difference(tokenizer, is_gpt=isinstance(model, GPT)):
            metadata["tokenizer_remark"] = remark
    config = gpt2.config_of(model, {}) if isinstance(model, GPT) else llama.config_of(model, {})
    source = model.source
    if source is not None and (source.files or source.config.keys() - config.keys()):
        metadata["source"] = source_files.to_json(source)
    if not (isinstance(model, Llama) or model.generation_config):
        return {"config": config, **metadata}
    return {"config": config, "generation_config": model.generation_config.unfreeze(), **metadata}


def is_described(metadata: Mapping[str, Any]) -> bool:
    """Whether these are the metadata of `about`."""
    config = metadata.get("config")
    return isinstance(config, Mapping) and FAMILIES.get(config.get("model_type", "")) in (
        gpt2,
        llama,
    )


def described(trained: Trained) -> Pretrained:
    """The model that a run has trained, from its parameters and the metadata of `about`.

    Raises:
      Refused: the run has trained another model.
    """
    metadata = trained.metadata
    if not is_described(metadata):
        raise Refused(
            "the run has trained no pretrained GPT-2 and no Llama: expected one of jd.tasks.text(..., "
            "model=model, tokenizer=tokenizer)"
        )
    config = metadata["config"]
    # Early runs took the last token of the vocabulary for the end of a text.
    if "tie_word_embeddings" not in config:
        config = {name: value for name, value in config.items() if name not in gpt2.SPECIAL}
    model = _model_of(FAMILIES[config["model_type"]], config, metadata.get("generation_config", {}))
    if "source" in metadata:
        model = model.clone(source=source_files.from_json(metadata["source"]))
    if "tokenizer" not in metadata:
        return Pretrained(model, trained.params)
    tokenizer = hub.tokenizer_of(metadata["tokenizer"])
    settings = metadata.get("tokenizer_config", {})
    tokenizer_settings.completed(tokenizer, settings, config["model_type"])
    return Pretrained(model, trained.params, tokenizer)


def _model_of(family: ModuleType, config: Mapping[str, Any], generation: Mapping[str, Any]) -> Any:
    if family is llama:
        return llama.model_of(config, generation)
    model = family.model_of({**config, **generation})
    return model.clone(generation_config=FrozenDict(generation)) if family is gpt2 else model


def _pixels(folder: Path, config: Mapping[str, Any]) -> Pixels | None:
    """Mean and deviation of the colours, from the file in which a family has them."""
    given, names = config.get("pretrained_cfg", {}), ("mean", "std")
    if (folder / PREPROCESSOR).exists():
        given, names = read_json(folder / PREPROCESSOR), ("image_mean", "image_std")
    mean, deviation = map(given.get, names)
    return (tuple(mean), tuple(deviation)) if mean and deviation else None


def _read(path: tuple[str, ...], leaf: Any, mesh: Mesh | None, dtype: Any) -> Any:
    """Reads a parameter into a NumPy array, or with a mesh into one of which each device reads its shard."""
    if mesh is None:
        return read(leaf, dtype)
    rule = gpt_sharding(**{axis: mesh.shape.get(axis, 1) for axis in ("fsdp", "model")})
    key = "".join(f"[{name!r}]" for name in path)
    where = NamedSharding(mesh, rule(key, leaf.shape))
    return jax.make_array_from_callback(leaf.shape, where, partial(read, leaf, dtype))
