"""`jaxdist predict` and `jaxdist eval --file`: every row or file is in the result."""

import csv
import datetime
import decimal
import types

import jax
import numpy as np
import openpyxl
import optax
import pyarrow as pa
import pytest
import soundfile
from PIL import Image
from pyarrow import parquet

import jaxdist as jd
from jaxdist.cli import table_writing
from jaxdist.cli.main import main
from jaxdist.run.export import loading
from jaxdist.tasks.tables import Columns, Feature, Label

COLUMNS = Columns(
    (Feature("income", "number", 2.0, 1.0), Feature("use", "text", texts=("car", "TV")))
)
ROWS = [
    ["Loans of July"],
    ["id", "Income", "use", "bad"],
    ["00123", 3.5, "car", "yes"],
    [],
    ["12345678901234567890", "unknown", "TV", "no"],
    ["=1+1", 1.25, "boat\nor ship", "no"],
    ["7", "n/a", "TV", "yes"],
    ["Total", 4.75],
]
NO_INCOME = "income is missing, which it never was in training: predicted without it"


def stand_in(predict, **metadata):
    return types.SimpleNamespace(predict=predict, metadata=metadata)


def loans():
    """The log-odds are the income minus 2, and 1 less for a TV."""
    label = Label("bad", ("no", "yes")).to_json()
    return stand_in(lambda x: x @ np.array([1.0, 0, -1]), columns=COLUMNS.to_json(), label=label)


def saved(path, rows):
    if path.suffix == ".xlsx":
        book = openpyxl.Workbook()
        for row in rows:
            book.active.append(row)
        for cell in book.active["A"]:
            cell.data_type = "s" if cell.data_type == "f" else cell.data_type
        book.save(path)
    else:
        german = path.stem == "german"
        with path.open("w", newline="", encoding="utf-16" if german else "utf-8") as file:
            rows = [[str(x).replace(".", ",") if german else x for x in row] for row in rows]
            csv.writer(file, delimiter=";" if german else ",").writerows(rows)
    return path


@pytest.mark.parametrize("name", ["july.csv", "german.csv", "july.xlsx"])
def test_every_row_is_in_the_result_however_the_table_was_saved(tmp_path, name):
    made = jd.tasks.predict_file(loans(), saved(tmp_path / name, ROWS), judged=True)
    head, *rows = made.table()
    assert head == [
        "row",
        "id",
        "bad",
        "predicted bad",
        "probability no",
        "probability yes",
        "problem",
    ]
    assert [row[0] for row in rows] == (
        [3, 4, 5, 6, 7, 8] if "xlsx" in name else [3, 4, 5, 6, 8, 9]
    )
    assert [row[1] for row in rows] == ["00123", "", "12345678901234567890", "=1+1", "7", "Total"]
    assert [row[3] for row in rows] == ["yes", None, None, "no", "no", None]
    odds = np.exp([1.5, -0.75, -1])
    np.testing.assert_allclose([row[5] for row in rows if row[5]], odds / (1 + odds), atol=1e-6)
    boat = "use 'boat\\nor ship' is not a category that the model knows: predicted without it"
    problems = [
        None,
        "blank",
        "income holds 'unknown': expected numbers",
        boat,
        NO_INCOME,
        "a total",
    ]
    assert [row[6] for row in rows] == problems
    assert [row[3] for row in made.table(0.3)[1:]] == ["yes", None, None, "yes", "no", None]
    assert made.judged()[:5] == [
        f"with a problem: 1, as row {row[0]}: {row[6]}" for row in rows if row[6]
    ]
    left_out, _, ours, constant, *_, no, yes = made.judged()[5:]
    assert left_out == "3 without a prediction or a known bad are left out"
    assert [ours.split()[2:4], constant.split()[4:6]] == [["0.5", "0.6667"]] * 2
    assert [no.split(), yes.split()] == [["no", "1", "0"], ["yes", "1", "1"]]


def test_cells_unlike_those_of_the_training_are_named(tmp_path):
    rows = [
        ["income", "use"],
        [350.5, "car"],
        [3.5, "none"],
        ["None", "car"],
        ["much", "TV"],
        ["-", "n/a"],
    ]
    made = jd.tasks.predict_file(loans(), saved(tmp_path / "cents.xlsx", rows))
    assert made.outputs == [10, 1.5, 0, None, None]
    assert made.problems[0].startswith("income '350.5' is far outside the training")
    assert made.problems[1:] == [
        NO_INCOME.replace("income", "use"),
        NO_INCOME,
        "income holds 'much': expected numbers",
        "all inputs of the model are missing",
    ]


def test_an_evaluation_names_unknown_categories_and_labels(tmp_path):
    rows = [["income", "use", "bad"], [1, "boat", "no"], [3, "ship", "yes"], [2, "car", "maybe"]]
    lines = jd.tasks.predict_file(loans(), saved(tmp_path / "a.csv", rows), judged=True).judged()
    assert lines[0].startswith("with a problem: 2, as row 2: use 'boat' is not a category")
    assert lines[1] == "the model does not know the bad 'maybe' (1): it knows no, yes"


def written(made, file):
    file.write_bytes(table_writing.writer(file)(made.table(), made.stored))
    return file


def test_other_columns_of_parquet_keep_their_values_and_types(tmp_path):
    keys = [1_790_000_000_000_000_001, 7]
    others = pa.table(
        {
            "key": keys,
            "code": ["1e5", None],
            "share": [0.1 + 0.2, -1e-20],
            "small": pa.array([0.1, None], pa.float32()),
            "money": [decimal.Decimal("1234567890123456.70"), None],
            "at": pa.array([1, 2], pa.timestamp("ns", "UTC")),
            "tags": [["a"], []],
            "row": [True, False],
            "empty": pa.array([None, None], pa.int8()),
        }
    )
    whole = others.append_column("income", [[1.0, 3.0]]).append_column("use", [["car", "TV"]])
    parquet.write_table(whole, tmp_path / "new.parquet")
    made = jd.tasks.predict_file(loans(), tmp_path / "new.parquet")
    again = parquet.read_table(written(made, tmp_path / "a.parquet"), columns=others.column_names)
    assert again.equals(parquet.read_table(tmp_path / "new.parquet", columns=others.column_names))
    first = written(made, tmp_path / "a.csv").read_text("utf-8-sig").splitlines()[1]
    assert first.startswith(f"1,{keys[0]},1e5,0.30000000000000004,0.1,1234567890123456.70,")
    _, *rows = openpyxl.load_workbook(written(made, tmp_path / "a.xlsx")).active.values
    assert [row[1:4] for row in rows] == [(str(keys[0]), "1e5", 0.1 + 0.2), (7, None, -1e-20)]


def test_other_columns_of_a_workbook_keep_their_values_and_types(tmp_path):
    day = datetime.datetime(2024, 7, 1)
    rows = [
        ["n", "code", "day", "ok", "income", "use"],
        [12, "1e5", day, True, 1, "car"],
        [None, "007", day, False, 2, "TV"],
    ]
    made = jd.tasks.predict_file(loans(), saved(tmp_path / "new.xlsx", rows))
    again = openpyxl.load_workbook(written(made, tmp_path / "a.xlsx")).active.values
    assert [[*row[1:5]] for row in again] == [row[:4] for row in rows]
    types = parquet.read_schema(written(made, tmp_path / "a.parquet")).types[1:5]
    assert types == [pa.int64(), pa.string(), pa.date32(), pa.bool_()]


@pytest.mark.parametrize("separator", [" ", ",", "\t"])
def test_new_rows_may_have_names_as_r_writes_them(tmp_path, separator):
    text = '"income"|"use"\n"Ann Lee"|3.5|"car"\n"Bo"|1|"TV"\n'
    (tmp_path / "a.txt").write_text(text.replace("|", separator))
    rows = jd.tasks.predict_file(loans(), tmp_path / "a.txt").table()[1:]
    assert [row[1:3] for row in rows] == [["Ann Lee", "yes"], ["Bo", "no"]]


def test_a_number_that_is_both_a_name_and_an_index_of_workers_is_rejected(tmp_path):
    about = {"metadata": {"workers": ["1", "10", "2"]}}
    assert [loading._find_client(tmp_path, about, x, 3) for x in ("1", 0, 2, 10)] == [0, 0, 2, 1]
    with pytest.raises(jd.Refused, match="named '1', or that at this index, '10'"):
        loading._find_client(tmp_path, about, 1, 3)


def test_dates_yes_and_percents_of_a_workbook_are_read_as_in_training(tmp_path):
    columns = Columns(
        (
            Feature("day", "date", 20_000.0),
            Feature("ill", "yes_no"),
            Feature("rate", "number", unit="%"),
        )
    )
    label = Label("x").to_json()
    model = stand_in(lambda x: x @ np.array([100.0, 10, 1]), columns=columns.to_json(), label=label)
    rows = [
        ["day", "ill", "rate"],
        [datetime.date(2024, 10, 6), True, 0.5],
        ["soon", False, 0.25],
        [None, "?!", 1],
    ]
    table = jd.tasks.predict_file(model, saved(tmp_path / "a.xlsx", rows)).table()
    assert [row[1] for row in table[1:]] == [210.5, None, None]


@pytest.mark.parametrize(
    ("rows", "words"),
    [
        ([["incme", "use"], [1, "car"]], "has no column 'income'"),
        ([["income", "use"]], "no rows below"),
        (
            [["income", "use"], ["high", "car"]],
            "no row of a.csv can be read; row 2: income holds 'high'",
        ),
    ],
)
def test_a_file_that_does_not_fit_is_rejected(tmp_path, rows, words):
    with pytest.raises(jd.Refused, match=words):
        jd.tasks.predict_file(loans(), saved(tmp_path / "a.csv", rows))


def test_predictions_name_each_image_and_the_error_of_a_broken_one(tmp_path):
    for name, grey in {
        "dark/1.png": 0,
        "dark/2.png": 200,
        "light/a/3.png": 255,
        "4.png": 9,
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (9, 9), grey).save(tmp_path / name)
    (tmp_path / "dark/cut.jpg").write_bytes(b"\xff\xd8")
    about = {"classes": ["dark", "light"], "side": 8, "mean": []}
    model = stand_in(lambda x: np.stack([np.full(len(x), 128), x.mean((1, 2, 3))], 1), **about)
    made = jd.tasks.predict_file(model, tmp_path, judged=True)
    assert {row[0]: row[1] or row[-1][:17] for row in made.table()[1:]} == {
        "4.png": "dark",
        "dark/1.png": "dark",
        "dark/2.png": "light",
        "dark/cut.jpg": "cannot be decoded",
        "light/a/3.png": "light",
    }
    assert [line.split() for line in made.judged()[-2:]] == [
        ["dark", "1", "1"],
        ["light", "0", "1"],
    ]


def test_audio_files_are_transcribed(tmp_path):
    soundfile.write(tmp_path / "1.wav", np.sin(np.arange(4000) / 5), 8000)
    (tmp_path / "1.txt").write_text("A b")
    (tmp_path / "2.wav").write_bytes(b"RIFF")

    def predict(inputs):  # the first letter, and the end
        frames = np.zeros((len(inputs["segment"]), inputs["segment"].shape[1]), int)
        frames[:, :2] = 2, 1
        return np.eye(4)[frames]

    made = jd.tasks.predict_file(
        stand_in(predict, letters="ab", rate=8000, seconds=2), tmp_path, judged=True
    )
    first, second = made.table()[1:]
    assert (first, second[:2]) == (["1.wav", "a", None], ["2.wav", None])
    assert second[2].startswith("cannot be read")
    assert made.judged()[-1] == "1 texts: character error rate 0.6667, word error rate 0.5"


def trained(task, folder, steps=60):
    workers = task.stream.workers
    algorithm = jd.all_reduce(optax.adam(0.1))
    made = jd.Experiment(algorithm=algorithm, task=task, steps=steps, workers=workers, writers=())
    jd.train(made, folder, log=lambda line: None)
    return str(folder)


@pytest.mark.slow
def test_texts_are_rated_from_lines_and_from_a_column(tmp_path, standard_promotion):
    reviews = {
        "review": [f"{x} film {i}" for i in range(30) for x in ("good", "bad")],
        "liked": ["yes", "no"] * 30,
    }
    model = jd.load_model(
        trained(jd.tasks.sentiment(file=reviews, text="review", label="liked"), tmp_path / "run")
    )
    (tmp_path / "a.txt").write_text("good, good\n\nbad\n")
    assert [row[:3] for row in jd.tasks.predict_file(model, tmp_path / "a.txt").table()[1:]] == [
        [1, "good, good", "yes"],
        [2, "", None],
        [3, "bad", "no"],
    ]
    rows = [
        ["id", "said", "liked"],
        [1, "a good film", "yes"],
        [2, "", "no"],
        [3, "a bad film", "no"],
    ]
    made = jd.tasks.predict_file(model, saved(tmp_path / "a.csv", rows), judged=True)
    other = "there is no column review: predicted from the column said"
    assert made.problems == [other, "it has no text", other]
    assert [line.split() for line in made.judged()[-2:]] == [["no", "1", "0"], ["yes", "0", "1"]]

    rows = [["link", "Review"], ["https://example.org/good/good/good", "bad"]]
    assert jd.tasks.predict_file(model, saved(tmp_path / "b.csv", rows)).table()[1][3] == "no"
    file = saved(tmp_path / "c.csv", [["link", "said"], rows[1]])
    with pytest.raises(
        jd.Refused, match="trained on the column 'review', and c.csv has link, said"
    ):
        jd.tasks.predict_file(model, file)
    del model.metadata["text"]  # as in earlier releases
    assert "from the column link" in jd.tasks.predict_file(model, file).problems[0]


@pytest.mark.slow
def test_an_expired_program_is_renewed_and_the_parameters_open_meanwhile(
    tmp_path, monkeypatch, standard_promotion
):
    task = jd.tasks.table({"x": [*range(40)], "bad": [0] * 20 + [1] * 20}, label="bad")._replace(
        report=None
    )
    run, deserialize = trained(task, tmp_path / "run", steps=2), jax.export.deserialize
    before = jd.load_model(run)

    def expiring(program):
        if program == b"expired":
            raise ValueError(
                "Exported being deserialized seems to be older than the 6-month window"
            )
        return deserialize(program)

    monkeypatch.setattr(jax.export, "deserialize", expiring)
    (tmp_path / "run/model/predict.stablehlo").write_bytes(b"expired")
    with pytest.raises(jd.Refused, match="for six months.*repeat the jaxdist train"):
        jd.load_model(run).predict(task.example)
    jax.tree.map(np.testing.assert_array_equal, jd.load_model(run).params, before.params)
    assert main(["export", run, "--to", str(tmp_path / "a.safetensors")]) == 0
    trained(task, run, steps=2)
    assert jd.load_model(run).predict(task.example) == before.predict(task.example)


@pytest.mark.slow
def test_the_commands_predict_each_row_by_its_branch_s_head(tmp_path, standard_promotion, capsys):
    x = np.linspace(-2, 2, 100)
    old = {"x": [*x, *x], "branch": ["north"] * 100 + ["south"] * 100, "bad": [*(x > -1), *(x > 1)]}
    run = trained(jd.tasks.table(old, label="bad", by="branch", personal=True), tmp_path / "run")
    rows = [
        ["id", "branch", "x", "bad"],
        ["=A1", "North", 0, True],
        ["b", "south", 0, False],
        ["c", "east", 2, True],
    ]
    july = str(saved(tmp_path / "july.xlsx", rows))
    for name in ("a.xlsx", "a.csv", "a.parquet"):
        assert main(["predict", run, july, "--to", str(tmp_path / name)]) == 0
    assert "1, as row 4: there is no head for its branch" in capsys.readouterr().out
    sheet = openpyxl.load_workbook(tmp_path / "a.xlsx").active
    assert [(cell.value, cell.data_type) for cell in (sheet["B2"], sheet["A2"])] == [
        ("=A1", "s"),
        (2, "n"),
    ]
    assert [cell.value for cell in sheet["E"]] == ["predicted bad", "yes", "no", "yes"]
    assert parquet.read_table(tmp_path / "a.parquet")["predicted bad"].to_pylist() == [
        "yes",
        "no",
        "yes",
    ]
    assert (tmp_path / "a.csv").read_text("utf-8-sig").splitlines()[1].startswith("2,'=A1,North")
    assert main(["eval", run, "--file", july]) == 0
    remark, _, ours, *_ = capsys.readouterr().out.splitlines()
    assert remark.startswith("with a problem: 1, as row 4: there is no head for its branch")
    assert ours.split()[:4] == ["this", "model", "1", "1"]

    model = jd.load_model(run)
    assert [row[4] for row in jd.tasks.predict_file(model, july).table()[1:]] == [
        "yes",
        "no",
        "yes",
    ]
    made = jd.data.tables.predictions(model, july)
    assert [(row["bad"], "problem" in row) for row in made] == [
        ("yes", False),
        ("no", False),
        ("yes", True),
    ]
    with pytest.raises(jd.Refused, match="each branch has its own head"):
        jd.data.tables.predictions(model, {"x": 0})
    assert main(["export", run, "--worker", "south", "--to", str(tmp_path / "south")]) == 0
    south = jd.tasks.predict_file(jd.load_model(tmp_path / "south"), july)
    assert ([row[4] for row in south.table()[1:]], south.remarks()) == (
        ["no", "no", "yes"],
        ["2, as row 2: there is no head for its branch: predicted with the head of south"],
    )
    assert jd.tasks.predict_file(jd.load_model(run, worker="south"), july).remarks() == []
    with pytest.raises(jd.Refused, match="write jd.data.tables.predictions"):
        jd.tasks.predict_file(model, {"x": [0]})

    assert main(["predict", run, july, "--to", july]) == 2
    assert "would overwrite the input" in capsys.readouterr().err
