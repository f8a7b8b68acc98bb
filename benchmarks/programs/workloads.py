"""The work that all programs do: batches, first parameters, and how many steps a round has.

Only NumPy is needed, for every program imports this module in the environment of its framework.
"""

from typing import NamedTuple

import numpy as np

CLASSES = 10
LAYERS, WIDTH, HEADS, TOKENS, VOCABULARY = 4, 256, 4, 128, 256
EMBEDDINGS = "tokens", "positions"
LEARNING_RATE = 1e-3
LOCAL_LEARNING_RATE = 0.05
# The tokens in a row of the workload llama, its vocabulary, and the variable that names its weights.
LLAMA_TOKENS, LLAMA_VOCABULARY, LLAMA_FOLDER = 256, 49152, "BENCHMARK_MODEL"
WEIGHT_DECAY, LORA_RANK = 0.01, 8
# A round of plain matrix products has so many of square matrices.
PRODUCTS = 8
PRODUCT_SIDE = 1024

Arrays = dict[str, np.ndarray]


class Workload(NamedTuple):
    """A model and its batches.

    Attributes:
      model: mlp, convnet, gpt or llama.
      workers: how many share a batch.
      batch: examples of a step, of all workers together.
      steps: batches that there are, which is also how many steps one call of a scan takes.
      repeats: how often a round goes through them.
      rule: adam, on the mean gradient; fedavg, gossip or diloco.
    """

    model: str
    workers: int
    batch: int
    steps: int
    repeats: int
    rule: str = "adam"


WORKLOADS = {
    "mlp-32": Workload("mlp", workers=2, batch=32, steps=50, repeats=2),
    "mlp-512": Workload("mlp", workers=2, batch=512, steps=50, repeats=2),
    "mlp-4096": Workload("mlp", workers=2, batch=4096, steps=10, repeats=2),
    "convnet": Workload("convnet", workers=2, batch=64, steps=10, repeats=2),
    "gpt": Workload("gpt", workers=2, batch=8, steps=2, repeats=1),
    "llama": Workload("llama", workers=2, batch=4, steps=1, repeats=1),
    "lora": Workload("llama", workers=1, batch=4, steps=2, repeats=1),
    # The steps of these are the local steps of a round, and what lies between two means of the models.
    "fedavg": Workload("mlp", workers=64, batch=64 * 32, steps=10, repeats=1, rule="fedavg"),
    "gossip": Workload("mlp", workers=4, batch=4 * 32, steps=50, repeats=4, rule="gossip"),
    "diloco": Workload("mlp", workers=2, batch=2 * 32, steps=50, repeats=4, rule="diloco"),
}


def batches(work: Workload) -> tuple[np.ndarray, np.ndarray]:
    """Inputs and labels, `[steps, batch, ...]`, drawn from a fixed seed."""
    draw = np.random.default_rng(1)
    texts = {"gpt": (VOCABULARY, TOKENS), "llama": (LLAMA_VOCABULARY, LLAMA_TOKENS)}
    if work.model in texts:
        words, length = texts[work.model]
        text = draw.integers(0, words, (work.steps, work.batch, length + 1)).astype(np.int32)
        return text[..., :-1], text[..., 1:]
    shape = {"mlp": (784,), "convnet": (28, 28, 1)}[work.model]
    x = draw.standard_normal((work.steps, work.batch, *shape), np.float32)
    return x, draw.integers(0, CLASSES, (work.steps, work.batch)).astype(np.int32)


def lora_matrix(inputs: int) -> np.ndarray:
    """The first value of LoRA's matrix a in every layer with so many inputs, `[inputs, rank]`."""
    return np.random.default_rng(0).standard_normal((inputs, LORA_RANK), np.float32) / inputs**0.5


def parameters(model: str) -> Arrays:
    """The first parameters by name: a dense layer is `[inputs, outputs]`, a convolution is HWIO."""
    draw = np.random.default_rng(0)
    arrays: Arrays = {}

    def layer(name: str, *shape: int, bias: bool = True) -> None:
        scale = np.prod(shape[:-1]) ** -0.5
        arrays[f"{name}.weight"] = np.float32(scale) * draw.standard_normal(shape, np.float32)
        if bias:
            arrays[f"{name}.bias"] = np.zeros(shape[-1], np.float32)

    def norm(name: str) -> None:
        arrays[f"{name}.weight"] = np.ones(WIDTH, np.float32)
        arrays[f"{name}.bias"] = np.zeros(WIDTH, np.float32)

    if model == "mlp":
        layer("first", 784, 64)
        layer("last", 64, CLASSES)
    elif model == "convnet":
        layer("first", 3, 3, 1, 16)
        layer("second", 3, 3, 16, 32)
        layer("last", 32, CLASSES)
    else:
        for name, rows in zip(EMBEDDINGS, (VOCABULARY, TOKENS), strict=True):
            layer(name, rows, WIDTH, bias=False)
        for block in (f"blocks.{number}" for number in range(LAYERS)):
            norm(f"{block}.before_attention")
            layer(f"{block}.attention", WIDTH, 3 * WIDTH)
            layer(f"{block}.mixed", WIDTH, WIDTH)
            norm(f"{block}.before_dense")
            layer(f"{block}.wide", WIDTH, 4 * WIDTH)
            layer(f"{block}.narrow", 4 * WIDTH, WIDTH)
        norm("norm")
        layer("last", WIDTH, VOCABULARY, bias=False)
    return arrays
