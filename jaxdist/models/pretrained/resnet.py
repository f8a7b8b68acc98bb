"""ResNets as timm stores them, and `ResNet` with frozen batch norms.

He et al., Deep Residual Learning for Image Recognition, CVPR 2016. arXiv:1512.03385
Wightman et al., ResNet strikes back, 2021. arXiv:2110.00476
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from jaxdist.errors import Refused
from jaxdist.models.pretrained.tensor_files import Tensors
from jaxdist.models.resnet import ResNet

# The blocks of each stage, and whether they are bottlenecks.
ARCHITECTURES: dict[str, tuple[tuple[int, ...], bool]] = {
    "resnet18": ((2, 2, 2, 2), False),
    "resnet34": ((3, 4, 6, 3), False),
    "resnet50": ((3, 4, 6, 3), True),
    "resnet101": ((3, 4, 23, 3), True),
    "resnet152": ((3, 8, 36, 3), True),
}
EPSILON = 1e-5
NORM = "FrozenBatchNorm"
UNUSED = ""


def model_of(config: Mapping[str, Any]) -> ResNet:
    """The model that a config.json describes."""
    name = config["architecture"]
    if name not in ARCHITECTURES:
        raise Refused(f"architecture={name!r} in config.json: expected {', '.join(ARCHITECTURES)}")
    blocks, bottleneck = ARCHITECTURES[name]
    return ResNet(
        blocks=blocks, bottleneck=bottleneck, classes=config["num_classes"], norm="frozen_batch"
    )


def config_of(model: ResNet, params: Mapping[tuple[str, ...], np.ndarray]) -> dict[str, Any]:
    """The config.json of a model."""
    known = {shape: name for name, shape in ARCHITECTURES.items()}
    name = known.get((tuple(model.blocks), model.bottleneck))
    if name is None or model.norm != "frozen_batch" or model.small_images or model.width != 64:
        raise Refused(
            f"{model!r} is not one of {', '.join(ARCHITECTURES)}: expected a model of load_pretrained"
        )
    features = params["Dense_0", "kernel"].shape[0]
    return {"architecture": name, "num_classes": model.classes, "num_features": features}


def labelled(classes: Sequence[str]) -> dict[str, Any]:
    """The names of the classes in a config.json."""
    return {"label_names": [*classes]}


def classes_of(config: Mapping[str, Any]) -> list[str] | None:
    """The names of the classes; None if the config has none."""
    return config.get("label_names")


def layers(model: ResNet) -> Iterator[tuple[tuple[str, ...], int, str, str]]:
    """Each convolution with its norm: the module that has both, their number in it, and their names."""
    yield (), 0, "conv1", "bn1"
    number, before = 0, model.width
    for stage, count in enumerate(model.blocks):
        channels = model.width * 2**stage * (4 if model.bottleneck else 1)
        for i in range(count):
            module, stored = (f"ResidualBlock_{number}",), f"layer{stage + 1}.{i}."
            last = 3 if model.bottleneck else 2
            for place in range(last):
                yield module, place, f"{stored}conv{place + 1}", f"{stored}bn{place + 1}"
            if i == 0 and (stage or channels != before):
                yield module, last, f"{stored}downsample.0", f"{stored}downsample.1"
            number, before = number + 1, channels


def params_of(tensors: Tensors, model: ResNet) -> dict[tuple[str, ...], Any]:
    """The parameters of `ResNet` by their path; running statistics become part of scales and biases."""
    params: dict[tuple[str, ...], Any] = {
        ("Dense_0", "kernel"): tensors["fc.weight"].T,
        ("Dense_0", "bias"): tensors["fc.bias"],
    }
    for module, place, conv, norm in layers(model):
        kernel = tensors[f"{conv}.weight"]
        params[*module, f"Conv_{place}", "kernel"] = kernel.transpose(2, 3, 1, 0)
        weight, bias, mean, variance = (
            tensors[f"{norm}.{name}"].astype(np.float64)
            for name in ("weight", "bias", "running_mean", "running_var")
        )
        scale = weight / np.sqrt(variance + EPSILON)
        params[*module, f"{NORM}_{place}", "scale"] = scale
        params[*module, f"{NORM}_{place}", "bias"] = bias - mean * scale
    return params


def tensors_of(
    params: Mapping[tuple[str, ...], np.ndarray], model: ResNet
) -> dict[str, np.ndarray]:
    """The tensors of timm by name, with running statistics that change nothing."""
    tensors = {"fc.weight": params["Dense_0", "kernel"].T, "fc.bias": params["Dense_0", "bias"]}
    for module, place, conv, norm in layers(model):
        kernel = params[*module, f"Conv_{place}", "kernel"]
        tensors[f"{conv}.weight"] = kernel.transpose(3, 2, 0, 1)
        scale, bias = (params[*module, f"{NORM}_{place}", name] for name in ("scale", "bias"))
        tensors[f"{norm}.weight"], tensors[f"{norm}.bias"] = scale, bias
        tensors[f"{norm}.running_mean"] = np.zeros_like(scale)
        tensors[f"{norm}.running_var"] = np.full_like(scale, 1 - EPSILON)
        tensors[f"{norm}.num_batches_tracked"] = np.zeros((), np.int64)
    return tensors
