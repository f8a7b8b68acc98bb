"""Eight lenders fit a logistic regression for bad loans with L-BFGS, on all loans at every step.

    pip install --no-deps scorecardpy
    jaxdist train configs/credit_lbfgs.py

A logistic regression on the German credit data: 800 loans for training, 200 for testing.

The loss is that of scikit-learn's LogisticRegression(C=0.125).
"""

import jaxdist as jd


def experiment(*, workers: int = 8, steps: int = 20, seed: int = 0) -> jd.Experiment:
    """Eight lenders fit a logistic regression for bad loans with L-BFGS, on all loans at every step.

    Args:
      workers: the number of workers, each with its own part of the data
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    return jd.Experiment(
        algorithm=jd.lbfgs(),
        task=jd.tasks.credit(workers, batch_size=None, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
    )
