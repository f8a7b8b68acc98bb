"""Tables as people save them: each gives the inputs of the clean one, or a line that says what to write."""

import csv
import gzip
import io
import json
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from threading import Barrier

import numpy as np
import openpyxl
import pandas as pd
import pytest

import jaxdist as jd
from jaxdist.data.readers import sheet
from jaxdist.tasks.tables import dataset
from jaxdist.tasks.tables.dataset import Options

ROWS = 80


def clean():
    """Loans of two branches; every seventh has no number of children."""
    draw = np.random.default_rng(0)
    children = draw.integers(0, 5, ROWS).astype(object)
    children[::7] = None
    return pd.DataFrame(
        {
            "age": draw.integers(18, 80, ROWS),
            "income": np.round(draw.lognormal(8, 0.8, ROWS), 2),
            "opened": pd.Timestamp("2023-01-01")
            + pd.to_timedelta(draw.integers(0, 700, ROWS), "D"),
            "purpose": draw.choice(["Auto", "Küche", "TV, used"], ROWS),
            "insured": draw.choice([True, False], ROWS),
            "children": children,
            "branch": draw.choice(["north", "south"], ROWS),
            "defaulted": draw.choice(["yes", "no"], ROWS),
        }
    )


LOANS = clean()


def as_text(*, date="%Y-%m-%d", yes=("yes", "no"), income="{:.2f}".format, **csv):
    """The loans as a program of some country writes them into a text."""
    frame = LOANS.assign(
        opened=LOANS["opened"].dt.strftime(date),
        insured=LOANS["insured"].map({True: yes[0], False: yes[1]}),
        defaulted=LOANS["defaulted"].map({"yes": yes[0], "no": yes[1]}),
        income=LOANS["income"].map(income),
    )
    return frame.to_csv(index=False, **csv)


def german(value):
    return f"{value:,.2f} €".translate(str.maketrans(",.", ".,"))


def workbook():
    book = openpyxl.Workbook()
    sheet = book.active
    sheet.append(["Loans of 2024"])
    sheet.append([*LOANS])
    for row in LOANS.astype(object).itertuples(index=False):
        sheet.append([None if pd.isna(cell) else cell for cell in row])
    book.create_sheet("notes").append(["nothing here"])
    file = io.BytesIO()
    book.save(file)
    return file.getvalue()


def parquet_file():
    file = io.BytesIO()
    LOANS.assign(children=LOANS["children"].astype("Int64")).to_parquet(file)
    return file.getvalue()


def r_table():
    """As write.table of R: spaces, quotes, and no name above the numbers of rows."""
    head, *rows = as_text(sep=" ", quoting=csv.QUOTE_NONNUMERIC, na_rep="NA").splitlines()
    return "\n".join([head, *(f'"{number}" {row}' for number, row in enumerate(rows, 1))])


def joined_by_cat():
    """Two files in one, with both headers."""
    head, *rows = as_text().splitlines()
    return "\n".join([head, *rows[:30], head, *rows[30:]])


GERMAN = {"date": "%d.%m.%Y", "yes": ("ja", "nein"), "income": german, "sep": ";"}
SAVED = {
    "clean.csv": lambda: as_text().encode(),
    "excel_german.csv": lambda: as_text(**GERMAN).encode("cp1252"),
    "excel_unicode.txt": lambda: as_text(sep="\t").encode("utf-16"),
    "excel_american.csv": lambda: as_text(date="%m/%d/%Y", income="${:,.2f}".format).encode(
        "utf-8-sig"
    ),
    "french.csv": lambda: as_text(
        date="%d/%m/%y",
        yes=("OUI", "NON"),
        income=lambda x: f"{x:,.2f}".replace(",", "\u202f").replace(".", ","),
        sep=";",
    ).encode(),
    "titles.csv": lambda: (
        "Loans;;\r\nas of today\r\n\r\n" + as_text(sep=";") + ";;;;;;;\r\n"
    ).encode(),
    "sep.csv": lambda: ("sep=|\n" + as_text(sep="|", na_rep="#N/A")).encode(),
    "pandas.csv": lambda: LOANS.to_csv().encode(),
    "r.txt": lambda: r_table().encode(),
    "joined.csv": lambda: joined_by_cat().encode(),
    "packed.csv.gz": lambda: gzip.compress(as_text(na_rep="NA").encode()),
    "loans.parquet": parquet_file,
    "loans.xlsx": workbook,
}


def load(source, *, label="defaulted", by="branch", test=None, exchange=dataset.alone, **options):
    return dataset.load(
        source,
        label,
        test=test,
        by=by,
        workers=1,
        seed=0,
        options=Options(**options),
        exchange=exchange,
    )


@pytest.fixture(scope="module")
def expected():
    return load(LOANS)


@pytest.mark.parametrize("name", SAVED)
def test_a_table_is_the_same_however_it_was_saved(name, expected, tmp_path):
    (tmp_path / name).write_bytes(SAVED[name]())
    made = load(str(tmp_path / name))
    np.testing.assert_allclose(made.features, expected.features, atol=1e-5)
    assert made.targets.tolist() == expected.targets.tolist()
    assert made.columns.names == expected.columns.names
    assert made.shares.names == ("north", "south")
    assert not made.notes


def test_many_plain_numbers_and_dates_are_read_as_few_are(tmp_path):
    draw, rows = np.random.default_rng(0), 1500
    frame = pd.DataFrame(
        {
            "x": np.where(np.arange(rows) % 7, draw.normal(size=rows).round(4), np.nan),
            "amount": draw.permutation(rows) * 1000,
            "moment": pd.Timestamp("2024-01-01") + pd.to_timedelta(draw.permutation(rows), "min"),
            "german": draw.permutation(rows) + 0.5,
            "bad": np.arange(rows) % 2,
        }
    )
    german = frame["german"].map("{:,.1f}".format).str.translate(str.maketrans(",.", ".,"))
    for name, written in (("clean", frame), ("german", frame.assign(german=german))):
        file = tmp_path / f"{name}.csv"
        written.to_csv(file, index=False, na_rep="NA", sep=";")
        made, expected = (load(source, label="bad", by=None) for source in (file, frame))
        np.testing.assert_allclose(made.features, expected.features, atol=1e-5)
        assert [x.kind for x in made.columns.described] == ["number", "number", "date", "number"]


def test_inputs_are_scaled_by_the_training_rows(expected):
    train = np.concatenate(expected.shares.train)
    assert len(train) == ROWS - sum(map(len, expected.shares.test))
    numbers = [
        expected.columns.names.index(name) for name in ("age", "income", "opened", "insured")
    ]
    np.testing.assert_allclose(expected.features[train][:, numbers].mean(0), 0, atol=1e-5)
    np.testing.assert_allclose(expected.features[train][:, numbers].std(0), 1, atol=1e-5)
    children = expected.columns.names.index("children is missing")
    assert expected.features[:, children].tolist() == [row % 7 == 0 for row in range(ROWS)]


def test_a_new_row_is_read_as_the_training_rows_were(tmp_path):
    (tmp_path / "loans.csv").write_bytes(SAVED["excel_german.csv"]())
    made = load(str(tmp_path / "loans.csv"))
    columns = jd.data.tables.Columns.from_json(json.loads(json.dumps(made.columns.to_json())))
    np.testing.assert_array_equal(columns.features(tmp_path / "loans.csv"), made.features)
    row = LOANS.iloc[1].to_dict()
    typed = {**row, "income": german(row["income"]), "insured": "j" if row["insured"] else "N"}
    for same in (row, typed, {**typed, "purpose": typed["purpose"].upper()}):
        np.testing.assert_allclose(columns.features(same), made.features[1:2], atol=1e-5)
    # With the point of its training files this is 1234, and not 1.234.
    income = columns.names.index("income")
    assert columns.features({**row, "income": "1.234"})[0, income] == pytest.approx(
        columns.features({**row, "income": 1234})[0, income]
    )
    with pytest.raises(jd.Refused, match="age holds 'old': expected numbers, as in training"):
        columns.features({**row, "age": "old"})


@pytest.mark.parametrize("same", ["12", "12.0", 12, 12.0, "12,0"])
def test_a_new_row_finds_its_category_however_it_is_spelled(same):
    table = {"room": ["12", "7", "A"] * 14, "ill": ["yes", "no", "maybe"] * 14, "bad": [0, 1] * 21}
    columns = load(table, label="bad", by=None).columns
    assert columns.names[:3] == ("room: 12", "room: 7", "room: A")
    for truth in ("yes", "True", True, "JA"):
        (row,) = columns.features({"room": same, "ill": truth})
        assert row.tolist() == [1, 0, 0, 0, 0, 1]


def test_marks_of_missing_values_are_found_in_every_spelling():
    draw = np.random.default_rng(0).normal(size=100).round(1)
    for mark in ("-200.0", "-200", "-200,0"):
        texts = [*map(str, draw[:-9]), *[mark] * 9]
        given = {"x": texts if "," not in mark else [x.replace(".", ",") for x in texts]}
        made = load({**given, "bad": [0, 1] * 50}, label="bad", by=None, missing=["-200"])
        assert abs(made.columns.described[0].mean) < 1


def test_the_dash_of_amounts_in_excel_is_zero():
    amounts = [" -   " if i % 4 else f" {i:,.2f} " for i in range(2000, 2080)]
    made = load({"x": amounts, "bad": [0, 1] * 40}, label="bad", by=None)
    assert made.columns.described[0].mean == pytest.approx(2038 / 4, rel=0.1)
    assert made.columns.names == ("x",)


def test_room_numbers_with_an_e_are_names_and_not_numbers():
    rooms = [f"{floor}E{room:02}" for floor in (1, 2, 3) for room in range(1, 11)] * 20
    made = load({"room": rooms, "bad": [0, 1] * 300}, label="bad", by=None)
    assert made.columns.described[0].kind == "text"
    mixed = {"room": [*map(str, range(1000, 1209)), "12E4"], "bad": [0, 1] * 105}
    with pytest.raises(jd.Refused, match=r"12E4, which may be .* categories=\['room'\], or 120000"):
        load(mixed, label="bad", by=None)
    with_age = {**mixed, "age": range(210)}
    declared = {"categories": ["room"], "numbers": ["age"]}
    assert load(with_age, label="bad", by=None, **declared).columns.names == ("age",)
    with pytest.raises(jd.Refused, match="has no column 'rom'.* write 'room'"):
        load(mixed, label="bad", by=None, categories=["rom"])


def test_north_and_south_are_not_yes_and_no():
    table = {"x": range(60), "side": ["N", "S"] * 30}
    assert load(table, label="side", by=None).label.classes == ("N", "S")
    assert load({**table, "side": ["y", "n"] * 30}, label="side", by=None).label.classes == (
        "no",
        "yes",
    )


def test_none_is_a_class_and_na_is_one_on_request():
    table = {"x": range(90), "damage": ["None", "roof", "NA"] * 30}
    assert load(table, label="damage", by=None).label.classes == ("None", "roof")
    made = load(table, label="damage", by=None, categories=["damage"])
    assert made.label.classes == ("NA", "None", "roof")
    assert load(
        table, label="damage", by=None, missing=["none"], categories=["damage"]
    ).label.classes == (
        "NA",
        "roof",
    )


def test_processes_that_tell_each_other_sums_fit_the_columns_of_all_rows(expected):
    barrier, sent = Barrier(2), {}

    def site(number):
        def exchange(name, value):
            sent[name, number] = json.dumps(value)
            barrier.wait(10)
            return [json.loads(sent[name, i]) for i in (0, 1)]

        return load(LOANS[LOANS["branch"] == ["north", "south"][number]], exchange=exchange)

    with ThreadPoolExecutor(2) as pool:
        sites = [*pool.map(site, (0, 1))]
    for made in sites:
        assert made.columns.names == expected.columns.names
        for mine, whole in zip(made.columns.described, expected.columns.described, strict=True):
            assert (mine.mean, mine.deviation) == pytest.approx((whole.mean, whole.deviation))
    joined = np.concatenate([made.features for made in sites])
    order = np.argsort(LOANS["branch"].to_numpy(), kind="stable")
    np.testing.assert_allclose(joined, expected.features[order], atol=1e-5)


def test_rare_categories_stay_at_their_site_and_become_no_input():
    names = [f"customer {i}" for i in range(ROWS - 4)] + ["Meier"] * 4
    bonus = [None] * (ROWS - 4) + [4711.5] * 4
    sent = []
    made = load(
        LOANS.assign(name=names, bonus=bonus),
        exchange=lambda name, value: sent.append(value) or [value],
    )
    assert "Meier" not in json.dumps(sent)
    assert "4711.5" not in json.dumps(sent)
    assert not [name for name in made.columns.names if name.startswith(("name", "bonus"))]
    assert made.notes == ["name has too many different texts: it is left out"]


def test_the_rows_of_many_small_branches_count_together():
    branches = [f"branch {i // 4}" for i in range(ROWS)]
    made = load(LOANS.assign(branch=branches))
    assert len(made.shares.names) == ROWS // 4
    assert {"age", "purpose: Auto"} < {*made.columns.names}


INCOME = "age,income,bad\n" + "".join(f"{20 + i},{i % 9 + 1}00,{i % 2}\n" for i in range(40))
REFUSED = {
    "decimals": (
        INCOME.replace(",", ";").replace("100;", "1.200;"),
        r"loans.csv, line 2: income holds 1.200: its separator may .* write decimal='.' or decimal=','",
    ),
    "day or month": (
        INCOME.replace("00,", "/02/2024,"),
        r"line 2: income holds 1/02/2024: the day or the month .* day_first=True",
    ),
    "short years": (
        "day,bad\n" + "".join(f"24-01-{i % 28 + 1:02d},{i % 2}\n" for i in range(40)),
        "day holds dates such as 24-01-01: the year may come first",
    ),
    "unknown": (
        INCOME.replace("\n21,", "\nunknown,"),
        r"line 3: age holds 'unknown', and elsewhere numbers such as 20.*missing=\['unknown'\]",
    ),
    "code page": (
        (INCOME + "60,Orlèans,1\n").encode("cp1252"),
        r"line 42 .*is not in UTF-8: .*encoding='cp1252'",
    ),
    "damaged": (
        (INCOME + "60,Köln,1\n61,Gen").encode() + b"\xe8ve,1\n",
        "line 43 holds a damaged character",
    ),
    "open quote": (INCOME.replace("\n25,", '\n"25,'), "line 7: a quote opens and does not close"),
    "comma twice": (INCOME.replace("00,", "00,5,"), "line 2 has 4 cells, and the header 3"),
    "label": (
        INCOME.replace("bad", "Bed"),
        r"has no column 'bad': it has age, income, Bed; write 'Bed'",
    ),
    "cells": (INCOME + "60,1,000,1\n", r"line 42 has 4 cells, and the header 3"),
    "no classes": (
        INCOME.replace(",0\n", ",1\n"),
        r"bad holds 1 different values in 32 rows, such as 1",
    ),
    "web page": ("<html><table>", r"is a web page"),
}


@pytest.mark.parametrize("kind", REFUSED)
def test_an_ambiguous_cell_is_rejected_with_its_line_number(kind, tmp_path):
    text, message = REFUSED[kind]
    file = tmp_path / "loans.csv"
    file.write_bytes(text if isinstance(text, bytes) else text.encode())
    with pytest.raises(jd.Refused, match=message):
        load(file, label="bad", by=None)


@pytest.mark.parametrize(
    "texts",
    [
        [f"{1900 + i}" for i in range(30)] + [f"Film {i}" for i in range(300)],
        [f"{i} Days" for i in range(30)] + [f"Film {i}" for i in range(300)],
        ["1E05"] + [f"Film {i}" for i in range(329)],
        [f"{i} {'ABCDEFGHIJKLMNOPQRST'[i % 20]} Street" for i in range(330)],
    ],
    ids=["numbers", "first words", "exponent", "addresses"],
)
def test_names_of_which_some_begin_with_a_number_are_texts(texts):
    made = load(
        {"title": texts, "x": np.arange(330) / 7, "bad": [0, 1] * 165}, label="bad", by=None
    )
    assert "title has too many different texts" in made.notes[0]


@pytest.mark.parametrize(
    "texts",
    [
        [f"{i + 1} {('kg', 'lb', 'g')[i % 3]}" for i in range(330)],
        [f"{i % 29}" for i in range(290)] + [f"note {i}" for i in range(40)],
    ],
    ids=["units", "notes"],
)
def test_numbers_with_other_units_or_with_notes_are_rejected(texts):
    with pytest.raises(jd.Refused, match="and elsewhere numbers such as"):
        load({"dose": texts, "bad": [0, 1] * 165}, label="bad", by=None)


def test_a_header_in_angle_brackets_is_no_web_page(tmp_path):
    file = tmp_path / "prices.csv"
    file.write_text("<OPEN>,<UP>\n" + "".join(f"{i * i}.5,{i % 2}\n" for i in range(40)))
    assert len(load(file, label="<UP>", by=None).label.classes) == 2


def test_times_beyond_all_calendars_are_read_too():
    ages = [timedelta(days=-3_000 * i) for i in range(400, 440)]
    made = load({"age": ages, "bad": [0, 1] * 20}, label="bad", by=None)
    assert any(line.startswith("age: dates, mean -") for line in made.lines)


def test_numbers_that_hardly_repeat_are_no_classes():
    rows = {"height": range(58, 73), "weight": [115 + 3 * i for i in range(15)]}
    assert not load(rows, label="weight", by=None).label.classes
    assert load({"x": [*range(12)], "y": [1, 2, 3] * 4}, label="y", by=None).label.classes
    with pytest.raises(jd.Refused, match="each class of y has one row"):
        load({"x": [*range(12)], "y": [*"abcdefghijkl"]}, label="y", by=None)
    with pytest.raises(jd.Refused, match="y is empty in all rows"):
        load({"x": [*range(12)], "y": ["NA"] * 12}, label="y", by=None)


def test_each_file_can_be_a_worker_and_others_hold_the_test_rows(tmp_path):
    for name, rows in (("north", LOANS[:30]), ("south", LOANS[30:60]), ("test", LOANS[60:])):
        rows.drop(columns="branch").to_csv(tmp_path / f"{name}.csv", index=False)
    made = load(str(tmp_path / "*th.csv"), by="file")
    assert made.shares.names == ("north", "south")
    assert [len(rows) for rows in made.shares.train] == [24, 24]
    made = load(tmp_path / "north.csv", by=None, test=tmp_path / "test.csv")
    assert made.shares.train[0].tolist() == [*range(30)]
    assert made.shares.test[0].tolist() == [*range(30, 50)]


def test_units_must_be_the_same_in_all_files():
    north, south = ([f"{share}%" for share in range(30, 70)], [*map(str, range(30, 70))])
    tables = [{"share": shares, "bad": [0, 1] * 20} for shares in (north, south)]
    with pytest.raises(jd.Refused, match="share has the unit % in .*, and none in"):
        load(tables, label="bad", by=None)
    columns = load(tables[:1], label="bad", by=None).columns
    np.testing.assert_allclose(
        columns.features({"share": 0.5}), columns.features({"share": "50 %"})
    )
    with pytest.raises(jd.Refused, match="share holds '50': expected numbers in %, as in training"):
        columns.features({"share": "50"})


def test_files_with_other_kinds_of_cells_are_rejected():
    draw = np.random.default_rng(0)
    north = {"income": draw.normal(size=40), "bad": [0, 1] * 20}
    south = {"income": ["high", "low"] * 20, "bad": [0, 1] * 20}
    with pytest.raises(jd.Refused, match="income holds numbers in .* and texts in"):
        load([north, south], label="bad", by=None)
    with pytest.raises(jd.Refused, match="has no column 'income', which"):
        load([north, {"bad": [0, 1]}], label="bad", by=None)


@pytest.mark.parametrize("label", ["9", "6"], ids=["in a later row", "in the first row"])
@pytest.mark.parametrize("suffix", [".csv", ".xlsx"])
def test_a_row_of_numbers_is_not_taken_for_the_header(tmp_path, label, suffix):
    rows = [[6, 148, 72, 35, 1], [1, 85, 66, 29, 0], [9, 10, 64, 99, 100]] * 20
    file = tmp_path / f"rows{suffix}"
    write = pd.DataFrame(rows).to_csv if suffix == ".csv" else pd.DataFrame(rows).to_excel
    write(file, header=False, index=False)
    with pytest.raises(jd.Refused, match=f"no header that names a column '{label}'"):
        jd.tasks.table(file, label=label)


@pytest.mark.parametrize(
    "names",
    [[0, 1, 2, 3], [3, 0, 1, 2], [2, 3, 1, 0], ["shop", 2001, 2002, 3], [-9, 1, 3, 100]],
    ids=str,
)
def test_columns_may_have_numbers_as_their_names(tmp_path, names):
    frame = pd.DataFrame(np.random.default_rng(0).normal(size=(ROWS, 4)), columns=names)
    frame.to_csv(tmp_path / "rows.csv", index=False)
    assert jd.tasks.table(tmp_path / "rows.csv", label="3").read[0].startswith(f"{ROWS} rows")


def test_many_equal_names_are_numbered_in_linear_time():
    assert sheet.titles(["0", "1"] * 50_000)[-2:] == ["0 50000", "1 50000"]


@pytest.mark.parametrize("label", ["good", "bad"], ids=["in the first row", "in a later row"])
def test_a_row_of_words_is_not_taken_for_the_header(tmp_path, label):
    rows = "low,small,good\nhigh,small,bad\nlow,big,bad\nhigh,big,good\n" * 20
    (tmp_path / "cars.csv").write_text(rows)
    with pytest.raises(jd.Refused, match="write a line with"):
        jd.tasks.table(tmp_path / "cars.csv", label=label)

    (tmp_path / "cars.csv").write_text(f"price,size,{label}\n{rows}")
    assert jd.tasks.table(tmp_path / "cars.csv", label=label).read[0].startswith("80 rows")


@pytest.mark.parametrize("separator", [",", ", "])
def test_falling_measurements_and_their_class_are_no_header(tmp_path, separator):
    rng = np.random.default_rng(0)
    sizes = np.array([5.0, 3.5, 1.9, 0.3]) + rng.uniform(0, 0.3, (60, 4))
    rows = [
        [*(f"{x:.2f}" for x in row), ["small", "large"][i // 30]] for i, row in enumerate(sizes)
    ]
    file = tmp_path / "flowers.csv"
    file.write_text("\n".join(map(separator.join, rows)))
    with pytest.raises(jd.Refused, match="write a line with"):
        jd.tasks.table(file, label="small")
