"""The log loss and the mean predicted risk of configs/table.py with DP-SGD, on imbalanced data.

    python -m benchmarks private_risks

The patients are made up: a tenth of them are ill, by a logistic model of four of their twelve values.
"""

import dataclasses
import json
import tempfile
import warnings
from pathlib import Path

import numpy as np
import tyro

import jaxdist as jd
from configs import table
from jaxdist.run.reports.comparison import spread

COLUMNS = [f"value_{letter}" for letter in "abcdefghijkl"]
SCHEMA = {"ill": [0, 1]} | {name: {"min": 0, "max": 100} for name in COLUMNS}
SETTINGS = [(1, None), (3, None), (8, None), (8, 1), (None, None)]  # Epsilon and the clipping norm.
TRAINING_ROWS = 5000
TEST_ROWS = 20_000


def write_patients(file: Path, count: int, *, seed: int) -> np.ndarray:
    """Writes a table, and returns which patients are ill."""
    generator = np.random.default_rng(seed)
    values = generator.integers(0, 101, (count, len(COLUMNS)))
    log_odds = (values[:, :4] - 50).sum(1) / 58 - 2.55
    is_ill = generator.logistic(size=count) < log_odds
    header = ",".join([*COLUMNS, "ill"])
    np.savetxt(file, np.column_stack([values, is_ill]), "%d", ",", header=header, comments="")
    return is_ill


def train_model(
    root: Path,
    epsilon: float | None,
    clip_norm: float | None,
    seed: int,
    learning_rate: float = 1.0,
) -> list[float]:
    """Trains one model, and returns the figures of a row."""
    write_patients(root / "train.csv", TRAINING_ROWS, seed=1 + seed)
    is_ill = write_patients(root / "new.csv", TEST_ROWS, seed=0)
    (root / "schema.json").write_text(json.dumps(SCHEMA), "utf-8")
    experiment = table.experiment(
        file=(str(root / "train.csv"),),
        label="ill",
        schema=str(root / "schema.json"),
        epsilon=epsilon,
        ledger="none" if epsilon else None,
        clip_norm=clip_norm,
        learning_rate=learning_rate,
    )
    with warnings.catch_warnings(record=True, action="always") as caught:
        jd.train(dataclasses.replace(experiment, writers=()), root / "run", verbose=False)

    risks = jd.load_model(root / "run").predict_proba(root / "new.csv")[:, 1]
    log_loss = -np.log(np.where(is_ill, risks, 1 - risks)).mean()
    has_warned = any("clipping biases" in str(x.message) for x in caught)
    return [float(x) for x in (log_loss, 100 * risks.mean(), 100 * is_ill.mean(), has_warned)]


def measure(*, seeds: int = 3, learning_rate: float = 1.0) -> str:
    """Measures the table.

    Args:
      seeds: the number of training sets
      learning_rate: that of the guide; all other options have their defaults
    """
    lines = [
        "| epsilon | clipping norm | log loss | mean risk (%) | ill (%) | runs with a warning |",
        "|---|---|--:|--:|--:|--:|",
    ]
    for epsilon, clip_norm in SETTINGS:
        results = []
        for seed in range(seeds):
            with tempfile.TemporaryDirectory() as root:
                results.append(train_model(Path(root), epsilon, clip_norm, seed, learning_rate))
        losses, risks, shares, warned = zip(*results, strict=True)
        setting = f"{epsilon} | {clip_norm or 'default'}" if epsilon else "no privacy | none"
        lines.append(
            f"| {setting} | {spread(losses)} | {spread(risks)} | {shares[0]:.1f} | {sum(warned):.0f} |"
        )
    return "\n".join(lines)


if __name__ == "__main__":
    print(tyro.cli(measure))
