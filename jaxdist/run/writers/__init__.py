"""Logging: writers that send the metrics of a run to TensorBoard, Weights & Biases or MLflow."""

from jaxdist.run.writers.base import Open as Open
from jaxdist.run.writers.base import Run as Run
from jaxdist.run.writers.base import Writer as Writer
from jaxdist.run.writers.base import backlog as backlog
from jaxdist.run.writers.mlflow import mlflow as mlflow
from jaxdist.run.writers.tensorboard import tensorboard as tensorboard
from jaxdist.run.writers.wandb import wandb as wandb

__all__ = ["Open", "Run", "Writer", "backlog", "mlflow", "tensorboard", "wandb"]
