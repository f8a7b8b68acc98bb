"""Training tables that disagree get a warning or an error that names the fix."""

import pytest

import jaxdist as jd

ROWS = [f"{number / 7},{number % 2}" for number in range(120)]


def read_tables(folder, **tables):
    for name, rows in tables.items():
        (folder / f"{name}.csv").write_text("\n".join(["x,y", *rows]))
    return jd.tasks.table(folder, label="y", workers=2)


@pytest.mark.parametrize("classes", [(0, 1), ("cat", "dog")])
def test_a_training_table_with_hidden_labels_is_rejected(tmp_path, classes):
    labeled = [f"{x},{classes[x % 2]}" for x in range(40)]
    with pytest.raises(jd.Refused, match="y is -1 in all rows of b.csv"):
        read_tables(tmp_path, a=labeled, b=[f"{x},-1" for x in range(20)])


def test_one_table_for_each_sign_gets_no_warning(tmp_path):
    read_tables(tmp_path, a=[f"{x},1" for x in range(20)], b=[f"{x},-1" for x in range(20)])


def test_the_error_for_a_renamed_column_has_both_names(tmp_path):
    (tmp_path / "b.csv").write_text("\n".join(["size,y", *ROWS[60:]]))
    with pytest.raises(jd.Refused, match=r"no column 'x'.*it has 'size'; rename"):
        read_tables(tmp_path, a=ROWS[:60])


def test_a_place_is_not_a_validation_split(tmp_path):
    (tmp_path / "Val-de-Marne").mkdir()
    task = read_tables(tmp_path, **{"a": ROWS[:60], "Val-de-Marne/b": ROWS[60:]})
    assert "120 rows" in " ".join(task.read)
