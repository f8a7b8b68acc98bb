"""Logging: writers that send the metrics of a run to TensorBoard, Weights & Biases or MLflow."""

from jaxdist.run.writers.base import Open, Run, Writer, backlog
from jaxdist.run.writers.mlflow import mlflow
from jaxdist.run.writers.tensorboard import tensorboard
from jaxdist.run.writers.wandb import wandb

__all__ = ["Open", "Run", "Writer", "backlog", "mlflow", "tensorboard", "wandb"]
