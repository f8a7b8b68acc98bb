"""A task from one's own table: named workers, every kind of label, and predictions for new rows."""

import json
from functools import partial
from types import SimpleNamespace

import jax
import numpy as np
import pytest
import runs

import jaxdist as jd
from jaxdist.cli import main

BRANCHES = ["north", "south", "west"]


def table(rows=300):
    """Rows of three branches, whose labels depend on x and on the colour."""
    draw = np.random.default_rng(0)
    x, colour = draw.normal(5, 2, rows), draw.choice(["red", "blue"], rows)
    score = x - 5 + 3 * (colour == "red")
    return {
        "x": x,
        "colour": colour,
        "branch": draw.choice(BRANCHES, rows, p=[0.2, 0.3, 0.5]),
        "bad": np.where(score > 1, "yes", "no"),
        "grade": np.digitize(score, [0, 3]),
        "price": 1000 * score + 5000,
    }


TABLE = table()


def task(label, **options):
    others = {"bad", "grade", "price"} - {label}
    return jd.tasks.table(TABLE, label=label, drop=sorted(others), penalty=0.0, **options)


def solved(made):
    """The parameters of the linear model with the least squares, which all losses prefer to zeros."""
    batch = made.stream.batch(0)
    real = batch["weight"] > 0
    rows, label = batch["features"][real], batch["label"][real]
    classes = len(made.metadata["label"]["classes"])
    wanted = np.eye(classes)[label] * 6 - 3 if classes > 2 else label[:, None]
    wanted = wanted * 6 - 3 if classes == 2 else wanted
    ones = np.ones((len(rows), 1), np.float32)
    solution, *_ = np.linalg.lstsq(np.concatenate([rows, ones], 1), wanted)
    kernel, bias = np.float32(solution[:-1]), np.float32(solution[-1])
    params = {"Dense_0": {"kernel": kernel, "bias": bias}}
    flat = {"features": rows, "label": label, "weight": ones[:, 0]}
    zeros = jax.tree.map(np.zeros_like, params)
    loss = jax.jit(lambda params: made.loss_fn(params, flat, None)[0])
    assert loss(params) < 0.7 * loss(zeros)
    return params


def metrics(made, params):
    """The metrics of the test rows of all workers."""
    test = made.evaluations["test"]
    (batch,) = test.batches()
    if not test.per_worker:
        return test.compute(jax.device_get(jax.jit(test.measure)(params, batch, None)))
    each = jax.device_get(jax.jit(jax.vmap(test.measure, (None, 0, None)))(params, batch, None))
    merge = np.concatenate if test.merge == "stack" else (lambda x: x.sum(0))
    return test.compute(jax.tree.map(merge, each))


def test_two_classes_have_an_auc_for_each_branch():
    made = task("bad", by="branch", batch_size=None)
    values = metrics(made, solved(made))
    assert values["auc"] > 0.97
    assert all(values[f"auc_{name}"] > 0.9 for name in BRANCHES)
    assert made.metadata["workers"] == BRANCHES


@pytest.mark.medium
def test_a_number_is_predicted_in_its_unit():
    made = task("price", by="branch", batch_size=None)
    params = solved(made)
    values = metrics(made, params)
    assert values["r2"] > 0.99
    assert values["mean_absolute_error"] < 100
    assert {f"mean_absolute_error_{name}" for name in BRANCHES} < {*values}
    model = SimpleNamespace(metadata=made.metadata, predict=partial(made.predict, params))
    (row,) = jd.data.tables.predictions(model, {"x": 7.0, "colour": "red"})
    assert row["price"] == pytest.approx(1000 * (7 - 5 + 3) + 5000, rel=0.01)


def test_new_rows_with_an_ambiguous_format_are_read_in_the_given_format():
    table = {"x": [float(i % 7) for i in range(80)], "bad": [0, 1] * 40}
    made = jd.tasks.table(table, label="bad", hidden=())
    seen = []
    model = SimpleNamespace(metadata=made.metadata, predict=lambda x: seen.append(x) or x[:, 0])
    with pytest.raises(jd.Refused, match="write decimal='.' or decimal=','"):
        jd.data.tables.predictions(model, {"x": "1.234"})
    jd.data.tables.predictions(model, {"x": "1.234"}, decimal=".")
    jd.data.tables.predictions(model, {"x": 1.234})
    assert seen[0] == pytest.approx(seen[1])


def test_more_classes_share_the_test_rows_of_all_workers():
    made = task("grade", workers=4, batch_size=None)
    params = solved(made)
    values = metrics(made, params)
    assert made.stream.workers == 4
    assert {*values} == {"accuracy", "log_loss"}
    assert values["accuracy"] > 0.8
    label = jd.data.tables.Label.from_json(made.metadata["label"])
    assert label.classes == ("0", "1", "2")


def test_all_rows_count_the_same_however_large_their_branch_is():
    made = task("bad", by="branch", batch_size=10)
    sizes = [len(shard) for shard in made.stream.shards]
    weights = made.stream.batch(0)["weight"]
    np.testing.assert_allclose(weights[:, 0], 3 * np.array(sizes) / sum(sizes), rtol=1e-6)


def test_rows_without_a_label_or_a_branch_are_named():
    lacking = {**TABLE, "bad": [*TABLE["bad"][:-2], None, ""]}
    with pytest.warns(UserWarning, match="rows without bad are left out: 2"):
        made = jd.tasks.table(lacking, label="bad", drop=["grade", "price"])
    assert len(made.stream.shards[0]) == 298 - 60
    with pytest.raises(jd.Refused, match="row 1: branch is empty; write the name of the worker"):
        jd.tasks.table({**TABLE, "branch": [None, *TABLE["branch"][1:]]}, label="bad", by="branch")
    with pytest.raises(jd.Refused, match="by='branch' and workers=4: expected one of them"):
        jd.tasks.table(TABLE, label="bad", by="branch", workers=4)


@pytest.mark.medium
def test_a_line_for_each_column_says_how_it_was_read(tmp_path, capsys, standard_promotion):
    names = [f"customer {i}" for i in range(300)]
    paid = [None if i % 3 else 0.5 for i in range(300)]
    frame = {**TABLE, "name": names, "paid": paid, "grade": [*TABLE["grade"][:-7], *["n/a"] * 7]}
    rows = [",".join(map(str, row)) for row in zip(range(300), *frame.values(), strict=True)]
    file = tmp_path / "loans\x1b[31m.csv"
    file.write_text("\n".join([f",{','.join(frame)}", *rows]))
    given = ["--file", str(file), "--label", "grade", "--drop", "price"]
    with pytest.warns(UserWarning, match="too many different texts"):
        assert main.main(["check", str(runs.CONFIGS / "table.py"), *given]) == 0
    lines = [x[5:].strip() for x in capsys.readouterr().out.splitlines() if x[:5] == "data "]
    counts = ", ".join(f"{i} {(TABLE['grade'][:-7] == i).sum()}" for i in range(3))
    assert lines[:5] == [
        r"300 rows of loans\x1b[31m.csv",
        f"grade: predicted, classes {counts}; rows without it are left out: 7 (n/a); write "
        "--categories grade if that is a class",
        "column 1: left out, numbers of rows",
        "name: left out, no value occurs in five or more rows",
        f"x: numbers, mean {lines[4].split()[-1]}",
    ]
    assert lines[5] == "colour: 2 categories: blue, red"
    assert lines[-1].startswith("paid: numbers, mean 0.5; 1")
    assert lines[-1].endswith("missing (None)")


def test_the_config_names_missing_options_in_a_one_line_error(capsys):
    assert main.main(["check", str(runs.CONFIGS / "table.py")]) == 2
    assert "--file loans.csv --label defaulted" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("method", ["federated", "all_reduce", "gossip", "diloco", "lbfgs"])
def test_the_config_trains_every_method_on_files(method, tmp_path, standard_promotion, capsys):
    file = tmp_path / "loans.csv"
    columns = {name: TABLE[name] for name in ("x", "colour", "branch", "bad")}
    rows = [",".join(map(str, row)) for row in zip(*columns.values(), strict=True)]
    file.write_text("\n".join([",".join(columns), *rows]))
    given = ["--file", str(file), "--label", "bad", "--by", "branch", "--algorithm", method]
    run = tmp_path / "run"
    assert main.main(["train", str(runs.CONFIGS / "table.py"), *given, "--workdir", str(run)]) == 0
    assert "colour: 2 categories: blue, red\n" in capsys.readouterr().out
    about = json.loads((run / "model" / "model.json").read_text("utf-8"))
    assert "colour: 2 categories: blue, red" in about["read"]
    last = runs.lines(run)[-1]
    assert last["test/auc"] > 0.95
    assert last["test/auc_north"] > 0.9
    rows = jd.data.tables.predictions(jd.load_model(run), str(file))
    assert (
        np.mean([row["bad"] == label for row, label in zip(rows, TABLE["bad"], strict=True)]) > 0.9
    )
