"""Repeats FLamby's benchmarks of federated algorithms on Fed-Heart-Disease and Fed-TCGA-BRCA.

    python -m benchmarks flamby heart FOLDER
    python -m benchmarks flamby tcga FOLDER

Ogier du Terrail et al., FLamby: Datasets and Benchmarks for Cross-Silo Federated Learning in Realistic
Healthcare Settings, NeurIPS 2022. The settings and the published scores are those of `flamby/config_*.json`
and of the rows "Pooled Test" in `flamby/results/` of github.com/owkin/FLamby.

heart: FOLDER has the four files `processed.*.data` of the data set Heart Disease (Janosi, Steinbrunn,
Pfisterer and Detrano; CC BY 4.0), from archive.ics.uci.edu/ml/machine-learning-databases/heart-disease/.

tcga: FOLDER is `flamby/datasets/fed_tcga_brca` in a clone of FLamby. The data are from The Cancer Genome
Atlas; read their terms of use in the README of that folder first.

docs/evidence/published.md has the results.

The models are linear. A round has 100 local steps of SGD, and clients are weighted by their sizes. "Pooled"
is Adam on all data together.

FLamby has five seeds. We start from the same five initial models, each with ten orders of the batches.
"""

import argparse
import csv
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from sklearn.model_selection import train_test_split

import jaxdist as jd
from benchmarks.published.torch_defaults import batch_rows, layer

LOCAL_STEPS, SEEDS = 100, range(42, 47)
Table = dict[str, np.ndarray]  # "x" and the targets, with a row for each patient


class Data(NamedTuple):
    """The training set of each center, all of them together, and the test sets of all centers together."""

    centers: list[Table]
    pooled: Table
    test: Table


def select(table: Table, rows: np.ndarray) -> Table:
    """Some rows of a table."""
    return {name: column[rows] for name, column in table.items()}


def standardized(table: Table, reference: Table) -> Table:
    """The table with the features scaled by the means and standard deviations of `reference`."""
    x = reference["x"]
    return table | {"x": (table["x"] - x.mean(0)) / (x.std(0, ddof=1) + 1e-9)}


def load_heart(folder: Path) -> Data:
    """486 patients of four hospitals for training and 254 for testing, with 13 features."""
    hospitals, is_train = [], []
    for name in ("cleveland", "hungarian", "switzerland", "va"):
        values = np.genfromtxt(folder / f"processed.{name}.data", delimiter=",", dtype=np.float32)
        values = np.delete(values, [10, 11, 12], axis=1)  # most hospitals did not record these
        hospitals.append(values[~np.isnan(values).any(axis=1)])
        is_ill = hospitals[-1][:, -1] > 0
        rows = np.arange(len(is_ill))
        strata = is_ill if np.bincount(is_ill).min() > 2 else None
        split = train_test_split(
            rows, train_size=0.66, test_size=1 - 0.66, random_state=43, stratify=strata
        )
        is_train.append(~np.isin(rows, split[1]))
    values, train = np.concatenate(hospitals), np.concatenate(is_train)
    center = np.repeat(np.arange(4), [len(x) for x in hospitals])
    categories = values[:, [2]] == [2, 3, 4], values[:, [6]] == [1, 2]  # chest pain, and the ECG
    x = np.hstack([np.delete(values, [2, 6, 10], axis=1), *categories])
    table = {"x": x, "label": (values[:, -1] > 0).astype(np.float32)}
    centers, pooled = [select(table, train & (center == i)) for i in range(4)], select(table, train)
    test = standardized(select(table, ~train), pooled)
    return Data([standardized(x, x) for x in centers], standardized(pooled, pooled), test)


def load_tcga(folder: Path) -> Data:
    """866 patients of six regions for training and 222 for testing, with 39 features that are not scaled."""
    with (folder / "dataset_creation_scripts" / "train_test_split.csv").open() as file:
        fold_of = {row["pid"]: row["fold2"] for row in csv.DictReader(file)}
    with (folder / "brca.csv").open() as file:
        _, *rows = csv.reader(file)
    folds = np.array([fold_of.get(row[0], "") for row in rows])
    values = np.array([row[1:] for row in rows], np.float32)
    table = {"x": values[:, :39], "event": values[:, 39], "time": values[:, 40]}
    pooled, test = (select(table, np.char.startswith(folds, name)) for name in ("train", "test"))
    return Data([select(table, folds == f"train_{i}") for i in range(6)], pooled, test)


def logistic_losses(scores: jax.Array, batch: Any) -> jax.Array:
    """The cross-entropy of each patient."""
    return optax.sigmoid_binary_cross_entropy(scores, batch["label"])


def cox_losses(scores: jax.Array, batch: Any) -> jax.Array:
    """Each patient's term of the negative Cox partial log-likelihood within the batch."""
    time, position = batch["time"], jnp.arange(len(scores))
    # As in FLamby, the order in the batch breaks ties.
    is_tied = (time[None] == time[:, None]) & (position[None] <= position[:, None])
    at_risk = ((time[None] > time[:, None]) | is_tied) & batch["is_real"][None]
    at_risk |= jnp.eye(len(scores), dtype=bool)
    differences = scores[None] - scores[:, None]
    return batch["event"] * jax.nn.logsumexp(differences, axis=1, where=at_risk)


def accuracy(scores: np.ndarray, table: Table) -> float:
    """The share of correct diagnoses."""
    return float(np.mean((scores > 0) == table["label"]))


def concordance(scores: np.ndarray, table: Table) -> float:
    """The C-index: how often a patient who died has a higher score than a patient who outlived them."""
    time, died = table["time"], table["event"] > 0
    outlives = (time[None] > time[:, None]) | ((time[None] == time[:, None]) & ~died[None])
    signs = np.sign(scores[:, None] - scores[None])[died[:, None] & outlives]
    return float(signs.mean() + 1) / 2


class Benchmark(NamedTuple):
    """A data set with FLamby's settings; `rates` and `published` have a value for each algorithm."""

    load: Callable[[Path], Data]
    losses: Callable[[jax.Array, Any], jax.Array]
    metric: Callable[[np.ndarray, Table], float]
    batch_size: int
    rounds: int
    pooled_epochs: int
    server_rate: float
    rates: dict[str, float]
    published: dict[str, tuple[float, ...]]


BENCHMARKS = {
    "heart": Benchmark(
        load_heart,
        logistic_losses,
        accuracy,
        batch_size=4,
        rounds=15,
        pooled_epochs=50,
        server_rate=0.01,
        rates={"pooled": 0.001, "fedavg": 0.001, "scaffold": 0.001, "fedadam": 0.01},
        published={
            "pooled": (0.7913, 0.7953, 0.7953, 0.7992, 0.7953),
            "fedavg": (0.752, 0.7638, 0.7638, 0.7008, 0.7598),
            "scaffold": (0.752, 0.7638, 0.7638, 0.7008, 0.7598),
            "fedadam": (0.7756, 0.7677, 0.7795, 0.8031, 0.7677),
        },
    ),
    "tcga": Benchmark(
        load_tcga,
        cox_losses,
        concordance,
        batch_size=8,
        rounds=5,
        pooled_epochs=30,
        server_rate=0.1,
        rates={"pooled": 0.1, "fedavg": 0.1, "scaffold": 0.01, "fedadam": 0.01},
        published={
            "pooled": (0.7963, 0.7799, 0.6095, 0.7824, 0.5524),
            "fedavg": (0.8026, 0.4227, 0.8081, 0.8289, 0.8143),
            "scaffold": (0.6971, 0.6579, 0.7513, 0.7092, 0.6821),
            "fedadam": (0.8381, 0.8209, 0.856, 0.8619, 0.8337),
        },
    ),
}


def algorithm(name: str, *, rate: float, server_rate: float, sizes: list[int]) -> jd.Algorithm:
    """Adam on the pooled data, or a federated algorithm that weights the centers by their sizes."""
    if name == "pooled":
        return jd.all_reduce(optax.adam(rate))
    return jd.federated(
        optax.sgd(rate),
        jd.fedadam(server_rate, b2=0.999, eps=1e-8) if name == "fedadam" else None,
        local_steps=LOCAL_STEPS,
        client_weights=sizes,
        correction=jd.scaffold() if name == "scaffold" else None,
    )


def loss(
    benchmark: Benchmark, params: Any, batch: Any, key: jax.Array
) -> tuple[jax.Array, dict[str, Any]]:
    """The mean loss of a linear model."""
    scores = (batch["x"] @ params["kernel"])[:, 0] + params["bias"]
    return jnp.mean(benchmark.losses(scores, batch), where=batch["is_real"]), {}


def final_scores(benchmark: Benchmark, data: Data, name: str, *, orders: int) -> np.ndarray:
    """The test metric [seeds, orders]: from each of FLamby's initial models, with several batch orders."""
    tables = [data.pooled] if name == "pooled" else data.centers
    sizes, steps = [len(table["x"]) for table in tables], benchmark.rounds * LOCAL_STEPS
    if name == "pooled":
        steps = benchmark.pooled_epochs * -(-sizes[0] // benchmark.batch_size)
    rates = dict(rate=benchmark.rates[name], server_rate=benchmark.server_rate)
    trainer = jd.execute(
        algorithm(name, sizes=sizes, **rates), partial(loss, benchmark), workers=len(tables)
    )
    results = []
    for run in range(len(SEEDS) * orders):
        initial = layer(data.test["x"].shape[1], 1, np.random.RandomState(SEEDS[run // orders]))
        state, batches, rng = trainer.init(initial), [], np.random.RandomState(run)
        for table, size in zip(tables, sizes, strict=True):
            rows = batch_rows(size, batch_size=benchmark.batch_size, steps=steps, rng=rng)
            batches.append(select(table, rows) | {"is_real": rows >= 0})
        state, _ = trainer.steps(state, jax.tree.map(lambda *x: np.stack(x, axis=1), *batches))
        params = jax.device_get(trainer.readout(state))
        scores = data.test["x"] @ params["kernel"][:, 0] + params["bias"]
        results.append(benchmark.metric(scores, data.test))
    return np.reshape(results, (len(SEEDS), orders))


def summary(values: Any) -> str:
    """The mean, the standard deviation and the range."""
    return f"{np.mean(values):.3f} ± {np.std(values, ddof=1):.3f} ({min(values):.3f} to {max(values):.3f})"


def main() -> None:
    """Prints the published scores and ours."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("benchmark", choices=BENCHMARKS)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--orders", type=int, default=10, help="batch orders for each seed")
    parser.add_argument("--rate", type=float, help="another learning rate for all clients")
    options = parser.parse_args()
    benchmark = BENCHMARKS[options.benchmark]
    if options.rate:
        rates = dict.fromkeys(benchmark.rates, options.rate) | {"pooled": benchmark.rates["pooled"]}
        benchmark = benchmark._replace(rates=rates)
    try:
        data = benchmark.load(options.folder)
    except FileNotFoundError as error:
        parser.error(f"{error}; --help says where to get the data")
    print(f"training: {[len(x['x']) for x in data.centers]}, test: {len(data.test['x'])} patients")
    print(
        "| algorithm | published | ours | published by seed | our means by seed |"
        + "\n"
        + "|---" * 5
        + "|"
    )
    for name, published in benchmark.published.items():
        ours = final_scores(benchmark, data, name, orders=options.orders)
        by_seed = [" ".join(f"{x:.2f}" for x in row) for row in (published, ours.mean(1))]
        print(
            "|",
            " | ".join([name, summary(published), summary(ours.ravel()), *by_seed]),
            "|",
            flush=True,
        )


if __name__ == "__main__":
    main()
