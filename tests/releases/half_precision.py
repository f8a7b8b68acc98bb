"""Runs in half precision. Release 0.5.0 has written half_precision.tar.xz with this script."""

import sys
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import optax
import pandas as pd

import jaxdist as jd

DTYPES = {
    "float16": jnp.float16,
    "kept": jd.MixedPrecision(jnp.float16, keep="**/bias"),
    "bfloat16": jnp.bfloat16,
}


def train(name, folder, steps):
    """Trains a regression of years on a table, or resumes it."""
    x = np.arange(100) % 23 * 1.5
    table = {"x": x, "year": 1920 + x + 0.5 * (x % 3)}
    experiment = jd.Experiment(
        algorithm=jd.diloco(optax.sgd(0.1), optax.sgd(1.0), period=2),
        task=jd.tasks.table(pd.DataFrame(table), label="year", workers=2),
        steps=steps,
        workers=2,
        writers=(),
        execution=jd.Execution(compute_dtype=DTYPES[name]),
    )
    return jd.train(experiment, folder, verbose=False)


if __name__ == "__main__":
    for name in DTYPES:
        train(name, Path(sys.argv[1], name), steps=4)
