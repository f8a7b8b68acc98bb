"""Pretrained models, in and out: by the name on Hugging Face, or from a folder.

Each family has a file that maps its tensors to the parameters of a model of jaxdist, and back.
"""

import json
import os
import re
import shutil
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple, Protocol

import jax
import numpy as np
from flax import linen as nn
from flax.traverse_util import flatten_dict, unflatten_dict
from jax.sharding import Mesh, NamedSharding
from jax.typing import DTypeLike
from safetensors.numpy import save_file

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.models import lora
from jaxdist.models.gpt import GPT, gpt_sharding
from jaxdist.models.llama import Llama
from jaxdist.models.pretrained import gpt2, hub, llama, resnet, tokenizer_settings, vit
from jaxdist.models.pretrained.hub import TOKENIZER
from jaxdist.models.pretrained.tensor_files import DTYPES, INDEX, WEIGHTS, read, tensors
from jaxdist.models.resnet import ResNet
from jaxdist.models.vit import ViT
from jaxdist.type_aliases import Params

Pixels = tuple[Sequence[float], Sequence[float]]
CONFIG, PREPROCESSOR = "config.json", "preprocessor_config.json"
# The defaults with which transformers generates text. Its special tokens take precedence over those of the
# config.
GENERATION = "generation_config.json"
# By the `model_type` in config.json; timm writes none.
FAMILIES: dict[str, ModuleType] = {"gpt2": gpt2, "vit": vit, "": resnet}
FAMILIES |= dict.fromkeys(llama.ARCHITECTURES, llama)
MODELS: dict[type[nn.Module], ModuleType] = {GPT: gpt2, Llama: llama, ViT: vit, ResNet: resnet}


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
    name: str | os.PathLike[str], *, mesh: Mesh | None = None, dtype: DTypeLike = "float32"
) -> Pretrained:
    """Loads a model by its name on Hugging Face, or from a folder.

    It reads Llama, SmolLM2, Qwen2 and Qwen3 (`HuggingFaceTB/SmolLM2-135M-Instruct`), GPT-2 in all sizes
    (`distilbert/distilgpt2`), vision transformers (`google/vit-base-patch16-224`), ResNets of timm
    (`timm/resnet18.a1_in1k`), and what was fine-tuned from them. A model that is named is downloaded once,
    into the cache of Hugging Face. The weights may be in several files. The running statistics of a ResNet
    are part of its scales, see `jd.models.ResNet`.

    Args:
      name: the name, or a folder with `config.json` and `*.safetensors`, as `save_pretrained` writes it, here
        or in transformers.
      mesh: the devices of a worker that is spread over several, with axes "fsdp" and "model" as in
        `jd.models.gpt_sharding`: each device then reads only its part of the weights. None means NumPy
        arrays.
      dtype: that of the parameters, whatever the files have. `"bfloat16"` halves the memory of weights that
        stay frozen; it would round the small updates of trained ones away.

    Raises:
      Refused: there is no such model, no network, a damaged file, a model of another family, or an option
        in config.json that is not implemented.

    Example:
      `load_pretrained` reads back what `save_pretrained` wrote:

      >>> import jax, jax.numpy as jnp, tempfile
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
    dtype = _checked_dtype(dtype)
    folder = Path(name) if Path(name).is_dir() else hub.download(str(name))
    config = _read_json(folder / CONFIG)
    generation = _read_json(folder / GENERATION) if (folder / GENERATION).exists() else {}
    kind = config.get("model_type", "" if "architecture" in config else "unknown")
    family = FAMILIES.get(kind)
    if family is None:
        raise Refused(
            f"{name} is a model of type {kind}: expected Llama, Qwen2, Qwen3, GPT-2, ViT or a ResNet of timm"
        )
    stored = tensors(folder)
    try:
        model = _model_of(family, config, generation)
        leaves = family.params_of(stored, model)
    except KeyError as error:
        raise Refused(f"{folder} has no {error} in its {CONFIG} or its weights") from None
    if left := sorted(name for name in stored.unread if not re.fullmatch(family.UNUSED, name)):
        raise Refused(
            f"{folder} has {left[0]}, for which the {type(model).__name__} has no place: expected the "
            f"weights that {CONFIG} describes"
        )
    params = unflatten_dict({path: _read(path, leaf, mesh, dtype) for path, leaf in leaves.items()})
    classes = None if family in (gpt2, llama) else family.classes_of(config)
    names = tuple(classes) if classes else None
    tokenizer = hub.tokenizer(folder)
    if tokenizer is not None:
        tokenizer_settings.attach(tokenizer, tokenizer_settings.in_folder(folder))
        if family is llama:
            tokenizer_settings.split_like_transformers(tokenizer)
    return Pretrained(model, params, tokenizer, _pixels(folder, config), names)


def save_pretrained(
    folder: str | os.PathLike[str],
    model: nn.Module | Trained | Pretrained,
    params: Params = None,
    tokenizer: Any = None,
    *,
    pixels: Pixels | None = None,
    classes: Sequence[str] | None = None,
) -> None:
    """Writes a model into a folder that transformers opens: `AutoModelForCausalLM.from_pretrained(folder)`.

    The tensors of a ResNet get timm's names, but loading such a folder in timm has not been tested.

    Args:
      folder: created if missing; files of an earlier model in it are replaced when the new ones are complete.
      model: a model of a family that `load_pretrained` knows. Or `jd.load_model(RUN)` of a run that has
        trained a `Llama` or a `GPT` with `jd.tasks.text`: it has the parameters and the tokenizer, too. Or
        everything that `load_pretrained` returns, for example `loaded._replace(params=params)`.
      params: its parameters, for example `trainer.readout(state)`; those of `jd.models.lora` are merged.
      tokenizer: that of `load_pretrained`, or None. Its chat template is written too.
      pixels: as in `Pretrained`, for image models.
      classes: the names of the classes, for image models.

    Raises:
      Refused: the model is of another family, or has another number of classes.
    """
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
        model = gpt2.with_end(model, _plain(tokenizer))
    whole = lora.merge(params) if _has_lora(params) else params
    flat = {path: np.asarray(x, np.float32) for path, x in flatten_dict(whole).items()}
    config, tensors = family.config_of(model, flat), family.tensors_of(flat, model)
    stored = {name: np.ascontiguousarray(x) for name, x in tensors.items()}
    if classes is not None and family not in (gpt2, llama):
        outputs = getattr(model, "classes", 0)
        if len(classes) != outputs:
            raise Refused(f"classes={[*classes]}: expected {outputs} names, one for each logit")
        config |= family.labelled(classes)
    files: dict[str, Callable[[Path], None]] = {
        WEIGHTS: lambda file: save_file(stored, file, {"format": "pt"})
    }
    if tokenizer is not None:
        files[TOKENIZER] = lambda file: _write(file, _plain(tokenizer).to_str())
        if settings := tokenizer_settings.to_save(tokenizer, is_gpt=family is gpt2):
            files[tokenizer_settings.FILE] = lambda file: _write(file, _as_text(settings))
    if isinstance(model, Llama) and (generation := llama.generation_of(model)):
        files[GENERATION] = lambda file: _write(file, _as_text(generation))
    if pixels is not None and family is resnet:
        config["pretrained_cfg"] = dict(zip(("mean", "std"), map(list, pixels), strict=True))
    elif pixels is not None and family is vit:
        named = dict(zip(("image_mean", "image_std"), map(list, pixels), strict=True))
        size = dict.fromkeys(("height", "width"), config["image_size"])
        about_images = {"image_processor_type": "ViTImageProcessor", "size": size, **named}
        files[PREPROCESSOR] = lambda file: _write(file, _as_text(about_images))
    files[CONFIG] = lambda file: _write(file, _as_text(config))
    _replace_files(Path(folder), files)


def about(model: GPT | Llama, tokenizer: Any) -> dict[str, Any]:
    """The config and tokenizer of a language model as JSON, for `Task.metadata`."""
    metadata: dict[str, Any] = {}
    if tokenizer is not None:
        model = gpt2.with_end(model, _plain(tokenizer))
        metadata["tokenizer"] = _plain(tokenizer).to_str()
        if settings := tokenizer_settings.to_save(tokenizer, is_gpt=isinstance(model, GPT)):
            metadata["tokenizer_config"] = settings
    if isinstance(model, GPT):
        return {"config": gpt2.config_of(model, {}), **metadata}
    generation = llama.generation_of(model)
    return {"config": llama.config_of(model, {}), "generation_config": generation, **metadata}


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
    params = lora.merge(trained.params) if _has_lora(trained.params) else trained.params
    if "tokenizer" not in metadata:
        return Pretrained(model, params)
    tokenizer = hub.tokenizer_of(metadata["tokenizer"])
    tokenizer_settings.attach(tokenizer, metadata.get("tokenizer_config", {}))
    return Pretrained(model, params, tokenizer)


def _model_of(family: ModuleType, config: Mapping[str, Any], generation: Mapping[str, Any]) -> Any:
    if family is llama:
        return llama.model_of(config, generation)
    return family.model_of({**config, **generation})


def _has_lora(params: Params) -> bool:
    return {*params} == {"base", "lora"}


def _plain(tokenizer: Any) -> Any:
    """The `tokenizers.Tokenizer` inside a fast tokenizer of transformers."""
    return getattr(tokenizer, "backend_tokenizer", tokenizer)


def _replace_files(folder: Path, files: Mapping[str, Callable[[Path], None]]) -> None:
    """Writes files, and renames them when all are on the disk: the weights first, the config last.

    A process that is killed leaves the earlier model or the new one. If their configs differ, it may also
    leave no config, between two of the renames: `load_pretrained` then rejects the folder.
    """
    folder.mkdir(parents=True, exist_ok=True)
    unfinished = {name: folder / f"{name}.tmp" for name in files}
    try:
        for name, write in files.items():
            write(unfinished[name])
            with unfinished[name].open("rb") as written:
                os.fsync(written.fileno())
        # safetensors makes a file that only its owner can read.
        shutil.copymode(unfinished[CONFIG], unfinished[WEIGHTS])
        config = folder / CONFIG
        if config.exists() and config.read_bytes() != unfinished[CONFIG].read_bytes():
            config.unlink()
        for name, file in unfinished.items():
            file.replace(folder / name)
    finally:
        for file in unfinished.values():
            file.unlink(missing_ok=True)
    parts = folder.glob("model-*-of-*.safetensors")
    stale = {INDEX, GENERATION, *(tokenizer_settings.FILES if TOKENIZER in files else ())} - {
        *files
    }
    for file in (*parts, *(folder / name for name in stale)):
        file.unlink(missing_ok=True)  # of an earlier model


def _read_json(file: Path) -> Mapping[str, Any]:
    try:
        return limits.parsed_json(limits.file_bytes(file, limits.SMALL_FILE_BYTES), file)
    except Refused:
        raise
    except (OSError, ValueError):
        raise Refused(
            f"{file} cannot be read: expected a model that save_pretrained has written"
        ) from None


def _as_text(value: Mapping[str, Any]) -> str:
    return json.dumps(value, indent=1) + "\n"


def _write(file: Path, text: str) -> None:
    file.write_text(text, "utf-8")


def _pixels(folder: Path, config: Mapping[str, Any]) -> Pixels | None:
    """Mean and deviation of the colours, from the file in which a family has them."""
    given, names = config.get("pretrained_cfg", {}), ("mean", "std")
    if (folder / PREPROCESSOR).exists():
        given, names = _read_json(folder / PREPROCESSOR), ("image_mean", "image_std")
    mean, deviation = map(given.get, names)
    return (tuple(mean), tuple(deviation)) if mean and deviation else None


def _checked_dtype(dtype: Any) -> np.dtype[Any]:
    try:
        if dtype is not None and np.dtype(dtype) in DTYPES.values():
            return np.dtype(dtype)
    except TypeError:
        pass
    raise Refused(f'dtype={dtype!r}: expected floats of 16 to 64 bits; write dtype="bfloat16"')


def _read(path: tuple[str, ...], leaf: Any, mesh: Mesh | None, dtype: Any) -> Any:
    """Reads a parameter into a NumPy array, or with a mesh into one of which each device reads its shard."""
    if mesh is None:
        return read(leaf, dtype)
    rule = gpt_sharding(**{axis: mesh.shape.get(axis, 1) for axis in ("fsdp", "model")})
    key = "".join(f"[{name!r}]" for name in path)
    where = NamedSharding(mesh, rule(key, leaf.shape))
    return jax.make_array_from_callback(leaf.shape, where, partial(read, leaf, dtype))
