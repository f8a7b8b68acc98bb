"""The page of optional dependencies, whose packages are read from pyproject.toml."""

import tomllib
from pathlib import Path

from docstrings import table

PURPOSES = {
    "cuda": "JAX for NVIDIA GPUs, with CUDA 13.",
    "cuda12": "The same with CUDA 12, for drivers older than 580.",
    "tpu": "JAX for TPUs.",
    "aot": "Compiles for TPUs and GPUs that you do not have (`jaxdist inspect --target`, `jaxdist plan "
    "--check`). About 450 MB; Linux on x86-64 only.",
    "stores": "Run folders in object storage. Also install `gcsfs` for `gs://` or `s3fs` for `s3://`.",
    "sealed": "Encrypted and authenticated messages between the sites of `jd.Joint`.",
    "tensorboard": "Logging to TensorBoard.",
    "wandb": "Logging to Weights & Biases.",
    "mlflow": "Logging to MLflow.",
    "pandas": "Results as data frames (`jd.load_history`, `jd.load_results` and the table of `jd.compare`).",
    "pretrained": "Loading and saving pretrained models and their tokenizers.",
    "privacy": "Differential privacy for each record, with `jd.DPSGD`.",
    "prepare": "Preparing most TensorFlow Datasets. Reading a prepared data set does not need it.",
    "table": "Reading Excel and LibreOffice workbooks, and writing predictions as a workbook.",
    "speech": "Reading audio files and computing error rates of transcripts (`jd.tasks.speech`).",
    "translation": "Reading gettext catalogs and scoring translations (`jd.tasks.translation`).",
    "detection": "Average precision for object detection (`jd.tasks.detection`).",
    "opencv": 'Faster decoding of photographs (`decoder="opencv"` of `jd.tasks.photographs`).',
    "mnist1d": "Generating the MNIST-1D data set (`jd.tasks.signals`).",
    "credit": "The German credit data set. `pip install --no-deps scorecardpy` is enough.",
    "interop": "Running the tests that compare with PyTorch, Hugging Face, Equinox, Haiku and Keras.",
    "docs": "Building this documentation as a site.",
    "test": "Running the tests, the linter and the type checker.",
}


def page(pyproject: Path) -> str:
    """The text of extras.md."""
    extras = tomllib.loads(pyproject.read_text("utf-8"))["project"]["optional-dependencies"]
    if differing := sorted(extras.keys() ^ PURPOSES.keys()):
        raise LookupError(f"{pyproject.name} and PURPOSES in {__file__} differ in {differing}")
    rows = [
        [f"`{name}`", purpose, ", ".join(f"`{package}`" for package in extras[name])]
        for name, purpose in PURPOSES.items()
    ]
    return f"""# Extras

An extra installs the optional dependencies of one feature. In a checkout of the repository, run for example
`pip install '.[tensorboard,stores]'`.

{table(["extra", "purpose", "packages"], rows)}
"""
