"""Credit risk: several lenders predict which loans go bad, on the German credit data."""

from jaxdist import data
from jaxdist.tasks.base import Task
from jaxdist.tasks.tables.binary_classifier import binary_classifier


def credit(
    workers: int,
    *,
    batch_size: int | None = 25,
    concentration: float | None = None,
    hidden: tuple[int, ...] = (),
    penalty: float = 0.01,
    seed: int = 0,
) -> Task:
    """Predicts bad loans with a logistic regression of 55 features: 800 training and 200 test loans.

    The evaluation `test` has the metrics `auc`, `ks`, `calibration_error` (10 bins), `brier` and
    `log_loss`, on the test loans of all lenders. See `jd.data.german_credit.load` for the data and
    their fixed split.

    Args:
      workers: the number of lenders that share the training loans.
      batch_size: loans per lender and step. None means all of them at every step, for `jd.lbfgs`.
      concentration: the concentration of a Dirichlet split; smaller values make the lenders' numbers of good
        and bad loans more different. None means evenly at random.
      hidden: the widths of hidden layers, for an MLP.
      penalty: the strength of the L2 penalty on the weights, `1 / (800 C)` for the C of scikit-learn.
      seed: the seed of the split over lenders and of the order of the loans.

    Returns:
      A `Task` whose batches have `features`, `label` and `weight`, and whose `predict` returns log-odds.

    Raises:
      Refused: scorecardpy is not installed (the message shows the command), or `workers`, `batch_size` or
        `concentration` is not positive.
    """
    table = data.german_credit.load()
    if concentration is None:
        shards = data.split.iid(table.train_labels, workers, seed=seed)
    else:
        shards = data.split.dirichlet(
            table.train_labels, workers, concentration=concentration, seed=seed
        )
    return binary_classifier(
        table, shards, batch_size=batch_size, hidden=hidden, penalty=penalty, seed=seed
    )
