"""Medicine: several hospitals learn a diagnosis together, each with its own patients."""

import numpy as np

from jaxdist import data
from jaxdist.tasks.base import Task
from jaxdist.tasks.tables.binary_classifier import binary_classifier


def hospitals(
    workers: int,
    *,
    batch_size: int | None = 16,
    concentration: float = 3.0,
    hidden: tuple[int, ...] = (),
    penalty: float = 0.01,
    seed: int = 0,
) -> Task:
    """Predicts breast cancer with a logistic regression of 30 features: 379 training and 190 test patients.

    The hospitals differ in size and in their fraction of malignant cases, by a Dirichlet split. The test
    patients are split in the same proportions. The evaluation `test` has the metrics `auc`, `ks`,
    `calibration_error` (10 bins), `brier` and `log_loss` on the test patients of all hospitals, the AUC of
    each hospital (`auc_worker_0` and so on), and the worst of each metric. See `jd.data.breast_cancer.load`
    for the data and their fixed split. They are standardized with the mean and the deviation over all
    hospitals.

    The loss of a hospital is weighted by its number of patients, so all patients count the same. Algorithms
    need no further weights: leave out `client_weights` of `jd.federated`.

    Args:
      workers: the number of hospitals.
      batch_size: patients per hospital and step. None means all of them at every step, for `jd.lbfgs`.
      concentration: the concentration of the Dirichlet split; smaller values make the hospitals more
        different. If all test patients of a hospital have the same diagnosis, its AUC is undefined, and so is
        the worst one.
      hidden: the widths of hidden layers, for an MLP.
      penalty: the strength of the L2 penalty on the weights, `1 / (379 C)` for the C of scikit-learn.
      seed: the seed of the split over hospitals and of the order of the patients.

    Returns:
      A `Task` whose batches have `features`, `label` and `weight`, and whose `predict` returns log-odds.

    Raises:
      Refused: `workers`, `batch_size` or `concentration` is not positive, or a hospital has no patient for
        training.

    Example:
      >>> task = hospitals(5)
      >>> [len(shard) for shard in task.stream.shards]
      [123, 69, 60, 80, 47]
    """
    table = data.breast_cancer.load()
    train = len(table.train_labels)
    everyone = np.concatenate([table.train_labels, table.test_labels])
    patients = data.split.dirichlet(everyone, workers, concentration=concentration, seed=seed)
    return binary_classifier(
        table,
        [shard[shard < train] for shard in patients],
        test_shards=[shard[shard >= train] - train for shard in patients],
        batch_size=batch_size,
        hidden=hidden,
        penalty=penalty,
        seed=seed,
    )
