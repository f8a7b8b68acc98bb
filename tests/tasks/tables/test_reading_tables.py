"""The reader of tables: which row is the header, which columns there are, and what their cells say."""

import bz2
import gzip
import io
import lzma
import zipfile

import numpy as np
import openpyxl
import pandas as pd
import pytest

import jaxdist as jd
from jaxdist.data.readers import table_files as files

TABLE = pd.DataFrame(
    {"shop": ["north", "south", "west"], "rating": [5, 3, 4], "text": ["a", "b", "c"]}
)


def columns(file, wanted=("rating",)):
    """The texts of a table by the names of its columns."""
    (sheet,) = files.read(file, wanted)
    return {name: written(cells) for name, cells in sheet.columns.items()}


def written(cells):
    if cells.kind != "text":
        return cells.values.tolist()
    return ["" if code < 0 else cells.texts[code] for code in cells.values]


def saved(folder, text, name="table.csv"):
    (folder / name).write_text(text, encoding="utf-8", newline="")
    return folder / name


def test_texts_are_as_they_are_written(tmp_path):
    texts = [
        "Save",
        "save",
        "SAVE.",
        "two\nlines, and a comma",
        "a\u2028b\x85c\x0bd",
        ' "so" ',
        "5  km",
    ]
    pd.DataFrame({"text": texts}).to_csv(tmp_path / "texts.csv", index=False)
    pd.DataFrame({"text": texts}).to_parquet(tmp_path / "texts.parquet")
    for sheet in files.read(str(tmp_path), ["text"]):
        assert written(sheet.columns["text"]) == texts


@pytest.mark.parametrize(
    "title", ["Rating\n\n", "Rating;;\n", "Rating;2024\n", "Shops\n;Rating;\n"]
)
def test_a_title_that_names_a_column_is_no_header(title, tmp_path):
    file = saved(tmp_path, title + TABLE.to_csv(index=False, sep=";"))
    assert columns(file)["rating"] == ["5", "3", "4"]
    assert [*columns(file)] == [*TABLE]


def test_a_header_stays_one_above_rows_with_its_words(tmp_path):
    rows = TABLE.assign(shop=["rating", "north", "west"])
    assert columns(saved(tmp_path, rows.to_csv()))["rating"] == ["5", "3", "4"]


def test_a_column_without_a_name_stays_unless_it_has_the_numbers_of_rows(tmp_path):
    file = saved(tmp_path, TABLE.to_csv(index=False).replace("shop", "", 1))
    assert columns(file)["column 1"] == ["north", "south", "west"]
    for frame in (TABLE, TABLE.iloc[[2, 0]]):
        (sheet,) = files.read(saved(tmp_path, frame.to_csv()), ["rating"])
        assert [*sheet.columns] == [*TABLE]
        assert sheet.left_out == {"column 1": "numbers of rows"}


def test_new_rows_have_the_names_that_columns_got_in_training(tmp_path):
    rows = "\n".join(f"{i % 7},{i % 5},{i % 3},{i % 2}" for i in range(60))
    file = saved(tmp_path, f",x,x,bad\n{rows}\n")
    made = jd.tasks.table(file, label="bad").metadata["columns"]
    assert [x["name"] for x in made["described"]] == ["column 1", "x", "x 2"]
    read = jd.data.tables.Columns.from_json(made)
    few = saved(tmp_path, ",x,x\n1,2,1\n2,0,0\n", "new.csv")
    assert read.features(few) == pytest.approx(
        read.features([{"column 1": 1, "x": 2, "x 2": 1}, {"column 1": 2, "x": 0, "x 2": 0}])
    )


def test_a_single_column_may_stand_next_to_the_names_of_rows(tmp_path):
    table = TABLE.set_index("shop")["rating"]
    file = saved(tmp_path, table.rename_axis(None).to_csv())
    assert columns(file) == {"column 1": ["north", "south", "west"], "rating": ["5", "3", "4"]}


def test_names_that_differ_in_capitals_are_two_columns(tmp_path):
    table = {"Bad": [1, 2, 3, 1] * 10, "bad": ["yes", "no"] * 20, "age": range(40)}
    for given in (table, pd.DataFrame(table)):
        made = jd.tasks.table(given, label="bad").metadata
        assert made["label"]["classes"] == ["no", "yes"]
        assert [x["name"] for x in made["columns"]["described"]] == ["Bad", "age"]
        rows = jd.data.tables.Columns.from_json(made["columns"]).features(table)
        assert rows[:, 0].std() == pytest.approx(1, abs=0.1)
    with pytest.raises(jd.Refused, match="'BAD' may be 'Bad' or 'bad'"):
        jd.tasks.table(table, label="BAD")
    with pytest.raises(jd.Refused, match="has no column 'Bad', which"):
        jd.tasks.table([table, {"bad": ["yes"], "age": [1]}], label="bad")
    with pytest.raises(jd.Refused, match="two columns 'bad': give one another name"):
        files.read(saved(tmp_path, "bad,bad\n1,2\n"), ["bad"])


QUOTED = {
    "two lines": (
        'text,rating\n"Cold, and late.\nNo, never, again.",1\nfine,2\n',
        "Cold, and late.\nNo, never, again.",
    ),
    "backslashes": ('text,rating\n"say \\"hi\\", now",1\nfine,2\n', 'say "hi", now'),
    "a path": ('text,rating\n"C:\\",1\n"fine",2\n', "C:\\"),
    "long": (f"text,rating\n{'Really. ' * 20_000}end,1\nfine,2\n", "Really. " * 20_000 + "end"),
    "inches": ("text,rating\n5' 3\" or so,1\nfine,2\n", "5' 3\" or so"),
    "no quoting": ('text\trating\n"Open" is a verb\t1\nfine\t2\n', '"Open" is a verb'),
    "one quote": ('text\trating\n"Wait, she said\t1\nfine\t2\n', '"Wait, she said'),
}


@pytest.mark.parametrize("name", QUOTED)
def test_quotes_are_read_as_the_file_means_them(name, tmp_path):
    text, first = QUOTED[name]
    assert columns(saved(tmp_path, text)) == {"text": [first, "fine"], "rating": ["1", "2"]}


REFUSED = {
    "no header": ("31,900,yes\n45,800,no\n", "write a line with the names of all columns above"),
    "only a title": ("Rating\nshop,size,stars\nnorth,5,1\n", "line 1 names 1 of 3 columns, Rating"),
    "open quote": (
        'text,rating\na,1\n"b,2\nc,3\n"d",4\n',
        "line 3: a quote opens and does not close",
    ),
    "text after a quote": ('text,rating\n"a" b,1\n', "line 2: a quote opens and does not close"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_an_ambiguous_table_is_rejected_with_its_line_number(name, tmp_path):
    text, message = REFUSED[name]
    with pytest.raises(jd.Refused, match=message):
        files.read(saved(tmp_path, text), ["rating"])


EXCEL = {
    "gb18030": "姓名,评分\n张三,5\n",
    "cp932": "氏名,評価\n山田太郎①,5\n",
    "cp949": "이름,평점\n홍길동,5\n",
    "cp950": "姓名,評分\n王小明,5\n",
    "cp1253": "Όνομα,Βαθμός\nΓιώργος,5\n",
    "cp1251": "Имя,Оценка\nИван,5\n",
    "cp1250": "imię,ocena\nŁódź,5\n",
    "mac_roman": "ville,étoiles\nGenève,5\n",
}


@pytest.mark.parametrize("encoding", EXCEL)
@pytest.mark.parametrize("times", [1, 50])
def test_the_encoding_of_excel_in_each_country_is_asked_for(encoding, times, tmp_path):
    (tmp_path / "table.csv").write_text(EXCEL[encoding] * times, encoding)
    first = EXCEL[encoding].split("\n")[0]
    with pytest.raises(jd.Refused, match="line 1 is not in UTF-8: .* name its code page"):
        files.read(tmp_path / "table.csv", ["rating"])
    label = first.split(",")[1]
    (sheet,) = files.read(tmp_path / "table.csv", [label], encoding=encoding)
    assert written(sheet.columns[label]) == ["5"] * times


def zipped(content):
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("__MACOSX/._table.csv", b"x")
        archive.writestr("shops/table.csv", content)
    return file.getvalue()


def excel(frame):
    file, book = io.BytesIO(), openpyxl.Workbook()
    for row in ([*frame], *frame.astype(object).to_numpy().tolist()):
        book.active.append(row)
    book.save(file)
    return file.getvalue()


WHOLE = {
    "gz": gzip.compress(TABLE.to_csv().encode()),
    "bz2": bz2.compress(TABLE.to_csv().encode()),
    "xz": lzma.compress(TABLE.to_csv().encode()),
    "zip": zipped(TABLE.to_csv().encode()),
    "parquet": TABLE.to_parquet(),
    "xlsx": excel(TABLE),
}


@pytest.mark.parametrize("ending", WHOLE)
def test_a_truncated_download_is_rejected_by_name(ending, tmp_path):
    file = tmp_path / f"table.{ending}"
    file.write_bytes(WHOLE[ending])
    assert [float(x) for x in columns(file)["rating"]] == [5, 3, 4]
    file.write_bytes(WHOLE[ending][: len(WHOLE[ending]) * 2 // 3])
    with pytest.raises(jd.Refused, match=rf"table.{ending} .*is damaged .*download it again"):
        files.read(file, ["rating"])


def test_merged_cells_stand_in_each_of_their_rows(tmp_path):
    book = openpyxl.load_workbook(io.BytesIO(excel(TABLE)))
    book.active.insert_rows(1, 2)
    book.active.insert_cols(1)
    book.active["C2"] = "Shops of 2024"
    for cells in ("B4:B6", "C2:D2"):
        book.active.merge_cells(cells)
    book.save(tmp_path / "table.xlsx")
    assert columns(tmp_path / "table.xlsx") == {
        "shop": ["north"] * 3,
        "rating": [5, 3, 4],
        "text": ["a", "b", "c"],
    }


def test_formulas_that_no_program_has_computed_are_rejected(tmp_path):
    book = openpyxl.load_workbook(io.BytesIO(excel(TABLE.assign(twice="=B2*2"))))
    book.create_sheet("notes")
    book.save(tmp_path / "table.xlsx")
    with pytest.raises(
        jd.Refused, match="sheet Sheet, cell D2 holds a formula that no program has"
    ):
        columns(tmp_path / "table.xlsx")


def test_total_rows_are_dropped_and_brands_named_total_are_kept(tmp_path):
    loans = pd.DataFrame(
        {"shop": ["north", "south"] * 20, "size": range(40), "sales": range(1, 41)}
    )
    ends = {
        "subtotals": [
            ["north Total", None, 400],
            ["south Total", None, 420],
            ["Grand Total", None, 820],
        ],
        "last": [["Summe:", 780, 820]],
        "no": [],
    }
    for name, rows in ends.items():
        table = [*loans.to_numpy().tolist(), *rows]
        pd.DataFrame(table, columns=[*loans]).to_csv(tmp_path / f"{name}.csv", index=False)
        made = jd.tasks.table(tmp_path / f"{name}.csv", label="sales")
        assert made.metadata["label"]["mean"] < 41
        assert made.read[0].startswith("40 rows")
        assert [x for x in made.read if "left out" in x] == {
            "subtotals": [f"{name}.csv, line 42: left out, the first of 3 totals"],
            "last": [f"{name}.csv, line 42: left out, a total"],
            "no": [],
        }[name]
    brands = loans.assign(shop=["Total", "Shell"] * 20)
    assert jd.tasks.table(brands, label="sales").read[0].startswith("40 rows")


@pytest.mark.parametrize(
    "name", ["Total {}", "{} Total", "Subtotal", "Summe: {}", "Sous-total ({})"]
)
@pytest.mark.parametrize("above", [False, True])
def test_subtotals_between_the_rows_are_left_out(tmp_path, name, above):
    lines = ["town;staff;sales"]
    for start, town in enumerate(("Gent", "Lyon", "Leeds")):
        sales = [start + i + 0.5 for i in range(12)]
        rows, total = (
            [f"{town};{i % 5};{x}" for i, x in enumerate(sales)],
            [f"{name.format(town)};21;{sum(sales)}"],
        )
        lines += total + rows if above else rows + total
    made = jd.tasks.table(saved(tmp_path, "\n".join(lines).replace(".", ",")), label="sales")
    assert made.read[0].startswith("36 rows")


@pytest.mark.parametrize("names", [",", "{},", "{},All", "{} Result,"])
@pytest.mark.parametrize("subtotals", [False, True])
def test_sums_without_the_name_of_a_total_are_left_out(tmp_path, names, subtotals):
    lines, numbers = (
        ["town,shop,staff,sales"],
        np.random.default_rng(0).integers(1, 99, (3, 300, 2)),
    )
    for town, rows in zip(("Gent", "Lyon", "Leeds"), numbers, strict=True):
        lines += [f"{town},{'ab'[a % 2]},{a},{b}" for a, b in rows]
        lines += [f"{names.format(town)},{rows[:, 0].sum()},{rows[:, 1].sum()}"] * subtotals
    lines.append(f"All,,{numbers[..., 0].sum()},{numbers[..., 1].sum()}")
    made = jd.tasks.table(saved(tmp_path, "\n".join(lines)), label="sales")
    assert made.read[0].startswith("900 rows")


def test_a_row_that_equals_a_sum_of_signed_numbers_is_no_total():
    table = {"change": np.random.default_rng(0).integers(-3, 4, 2000), "bad": ["no", "yes"] * 1000}
    assert jd.tasks.table(table, label="bad").read[0].startswith("2,000 rows")


def test_names_that_begin_with_total_are_no_totals():
    films = {"film": ["Up", "Total Recall", "Heat", "Sum of All Fears"] * 10, "stars": range(40)}
    assert jd.tasks.table(films, label="stars").read[0].startswith("40 rows")
    films = {
        "film": ["Up", "Heat", "Total Recall", *["Up"] * 37],
        "stars": range(1, 41),
    }  # 1 + 2 = 3
    assert jd.tasks.table(films, label="stars").read[0].startswith("40 rows")


@pytest.mark.parametrize(
    "text",
    [
        '"age","rating"\n"7",31,5\n"3",45,4',
        '"age" "rating"\n"Ann Lee" 31 5\n"Bo" 45 4',
        "age\trating\nAnn\t31\t5\nBo\t45\t4",
    ],
)
def test_r_writes_no_name_above_the_names_of_rows(tmp_path, text):
    read = columns(saved(tmp_path, text))
    assert (read["age"], read["rating"]) == (["31", "45"], ["5", "4"])


def test_a_decimal_comma_is_not_taken_for_names_of_rows(tmp_path):
    with pytest.raises(jd.Refused, match="has 3 cells, and the header 2"):
        columns(saved(tmp_path, "shop,rating\nnorth,4,5\nsouth,3,5"))


@pytest.mark.parametrize(
    ("encoding", "town"),
    [("cp1257", "Rīga"), ("cp1252", "New\u00a0York"), ("cp1250", "Köln\n5,Łódź")],
)
def test_a_code_page_that_is_not_certain_is_asked_for(tmp_path, encoding, town):
    (tmp_path / "a.csv").write_text(f"rating,town\n5,{town}\n", encoding)
    with pytest.raises(jd.Refused, match="line 2 is not in UTF-8"):
        files.read(tmp_path / "a.csv", ["rating"])


def test_files_that_systems_put_next_to_tables_are_ignored(tmp_path):
    for name in ("Thumbs.db", "desktop.ini", "_SUCCESS", ".DS_Store", "~$table.xlsx"):
        (tmp_path / name).write_bytes(b"\0\1\2")
    saved(tmp_path, TABLE.to_csv())
    saved(tmp_path, TABLE.to_csv(), "_north.csv")
    for source in (tmp_path, tmp_path / "*"):
        assert [sheet.name for sheet in files.read(source, ["rating"])] == [
            "_north.csv",
            "table.csv",
        ]
