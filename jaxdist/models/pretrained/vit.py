"""Vision transformers as Hugging Face stores them, and `ViT`.

Dosovitskiy et al., An Image is Worth 16x16 Words, ICLR 2021. arXiv:2010.11929
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from jaxdist.models.pretrained import known_values
from jaxdist.models.pretrained.tensor_files import Stacked, Tensors
from jaxdist.models.vit import ViT

PREFIX = "vit."
NORMS = {
    ("attention_norm", "scale"): "layernorm_before.weight",
    ("attention_norm", "bias"): "layernorm_before.bias",
    ("mlp_norm", "scale"): "layernorm_after.weight",
    ("mlp_norm", "bias"): "layernorm_after.bias",
}
DENSE = {
    "attention_out": "attention.output.dense",
    "mlp_up": "intermediate.dense",
    "mlp_down": "output.dense",
}
QKV = tuple(f"attention.attention.{name}" for name in ("query", "key", "value"))
OUTSIDE = {
    ("class_token",): f"{PREFIX}embeddings.cls_token",
    ("position_embedding",): f"{PREFIX}embeddings.position_embeddings",
    ("patch_embedding", "bias"): f"{PREFIX}embeddings.patch_embeddings.projection.bias",
    ("final_norm", "scale"): f"{PREFIX}layernorm.weight",
    ("final_norm", "bias"): f"{PREFIX}layernorm.bias",
    ("logits", "bias"): "classifier.bias",
}
PATCHES = f"{PREFIX}embeddings.patch_embeddings.projection.weight"
LOGITS = "classifier.weight"
# Layers of other tasks.
UNUSED = r"vit\.(pooler\..*|embeddings\.mask_token)|(?!vit\.|classifier\.).*"


def model_of(config: Mapping[str, Any]) -> ViT:
    """The model that a config.json describes."""
    width = config["hidden_size"]
    known = {"hidden_act": ("gelu",), "intermediate_size": (4 * width,), "qkv_bias": (True,)}
    known_values.check(config, known, model="ViT")
    return ViT(
        patch=config["patch_size"],
        layers=config["num_hidden_layers"],
        heads=config["num_attention_heads"],
        width=width,
        classes=len(config.get("id2label", "12")),
        class_token=True,
        epsilon=config.get("layer_norm_eps", 1e-12),
    )


def config_of(model: ViT, params: Mapping[tuple[str, ...], np.ndarray]) -> dict[str, Any]:
    """The config.json of a model."""
    squares = params[("position_embedding",)].shape[1] - 1
    return {
        "architectures": ["ViTForImageClassification"],
        "model_type": "vit",
        "hidden_act": "gelu",
        "hidden_size": model.width,
        "intermediate_size": 4 * model.width,
        "num_hidden_layers": model.layers,
        "num_attention_heads": model.heads,
        "patch_size": model.patch,
        "image_size": model.patch * round(squares**0.5),
        "num_channels": params["patch_embedding", "kernel"].shape[0] // model.patch**2,
        "layer_norm_eps": model.epsilon,
        **labelled([f"LABEL_{i}" for i in range(model.classes)]),
    }


def labelled(classes: Sequence[str]) -> dict[str, Any]:
    """The names of the classes in a config.json."""
    return {
        "id2label": {str(i): name for i, name in enumerate(classes)},
        "label2id": {name: i for i, name in enumerate(classes)},
    }


def classes_of(config: Mapping[str, Any]) -> list[str] | None:
    """The names of the classes; None if the config has none."""
    names = config.get("id2label", {})
    ordered = [names[key] for key in sorted(names, key=int)]
    return None if all(name == f"LABEL_{i}" for i, name in enumerate(ordered)) else ordered


def params_of(tensors: Tensors, model: ViT) -> dict[tuple[str, ...], Any]:
    """The parameters of `ViT` by their path."""
    heads = model.heads, model.width // model.heads

    def of_block(layer: int) -> dict[tuple[str, ...], Any]:
        block = f"{PREFIX}encoder.layer.{layer}."
        kernels = [tensors[f"{block}{name}.weight"].T.reshape(-1, *heads) for name in QKV]
        biases = [tensors[f"{block}{name}.bias"].reshape(heads) for name in QKV]
        made: dict[tuple[str, ...], Any] = {
            ("qkv", "kernel"): Stacked(kernels, axis=1),
            ("qkv", "bias"): Stacked(biases, axis=0),
        }
        made |= {path: tensors[block + name] for path, name in NORMS.items()}
        for name, stored in DENSE.items():
            kernel = tensors[f"{block}{stored}.weight"].T
            split = name == "attention_out"
            made[name, "kernel"] = kernel.reshape(*heads, -1) if split else kernel
            made[name, "bias"] = tensors[f"{block}{stored}.bias"]
        return made

    blocks = [of_block(layer) for layer in range(model.layers)]
    return {
        **{path: tensors[name] for path, name in OUTSIDE.items()},
        # [width, channels, height, width of a patch] -> [pixels in the order of reading, width]
        ("patch_embedding", "kernel"): tensors[PATCHES]
        .transpose(2, 3, 1, 0)
        .reshape(-1, model.width),
        ("logits", "kernel"): tensors[LOGITS].T,
        **{("blocks", *path): Stacked([x[path] for x in blocks], axis=0) for path in blocks[0]},
    }


def tensors_of(params: Mapping[tuple[str, ...], np.ndarray], model: ViT) -> dict[str, np.ndarray]:
    """The tensors of a vision transformer by name; the opposite of `params_of`."""
    tensors = {name: params[path] for path, name in OUTSIDE.items()}
    patches = params["patch_embedding", "kernel"]
    tensors[PATCHES] = patches.reshape(model.patch, model.patch, -1, model.width).transpose(
        3, 2, 0, 1
    )
    tensors[LOGITS] = params["logits", "kernel"].T
    for layer in range(model.layers):
        block = f"{PREFIX}encoder.layer.{layer}."
        for place, name in enumerate(QKV):
            kernel = params["blocks", "qkv", "kernel"][layer, :, place]
            tensors[f"{block}{name}.weight"] = kernel.reshape(model.width, -1).T
            tensors[f"{block}{name}.bias"] = params["blocks", "qkv", "bias"][layer, place].ravel()
        for path, name in NORMS.items():
            tensors[block + name] = params["blocks", *path][layer]
        for name, stored in DENSE.items():
            kernel, bias = (params["blocks", name, part][layer] for part in ("kernel", "bias"))
            tensors[f"{block}{stored}.weight"] = kernel.reshape(-1, kernel.shape[-1]).T
            tensors[f"{block}{stored}.bias"] = bias
    return tensors
