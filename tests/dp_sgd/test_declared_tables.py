"""With a schema, nothing of a table's task but its own example depends on the values in a row."""

import dataclasses
import json
import tomllib
import warnings

import numpy as np
import pytest
from private_runs import experiment

import jaxdist as jd
from jaxdist.dp_sgd.sampling import PoissonStream

SCHEMA = {"ill": ["yes", "no"], "age": {"min": 0, "max": 100, "missing": True}, "ward": ["a", "b"]}
TOML = 'ward = ["a", "b"]\r\nill = [false, true]\r\nage = {min = 0, max = 100, missing = true}\r\n'
ROWS = {"age": ["100", "", "25", "50"] * 10, "ward": [*"abba"] * 10, "ill": [True, False] * 20}


def table(rows=ROWS, **options):
    return jd.tasks.table(rows, label="ill", **{"schema": SCHEMA, **options})


def with_row(**cells):
    return {name: [cells.get(name, x[0]), *x[1:]] for name, x in ROWS.items()}


def test_a_schema_gives_the_same_inputs_however_it_is_saved(tmp_path):
    (tmp_path / "a").write_text(TOML, "utf-16")
    (tmp_path / "b").write_text(json.dumps(SCHEMA), "utf-8-sig")
    expected = [[3**0.5, 0, 1, 0], [0, 1, 0, 1], [-(3**0.5) / 2, 0, 0, 1]]
    for schema in (SCHEMA, tmp_path / "a", tmp_path / "b"):
        examples = table(schema=schema).stream.examples
        np.testing.assert_allclose(examples["features"][:3], expected, rtol=1e-6)
        assert examples["label"][:3].tolist() == [1, 0, 1]


@pytest.mark.parametrize("text", ['ill = ["no", "yes"]\nward =\u00a0["a"]', '{\n"ill":\u00a0[]}'])
def test_a_no_break_space_in_a_schema_is_named(tmp_path, text):
    (tmp_path / "a").write_text(text, "utf-8")
    with pytest.raises(jd.Refused, match="line 2, column 7 has a no-break space"):
        table(schema=tmp_path / "a")


@pytest.mark.parametrize("label", ["is ill", "größe", "a.b", 'say "yes"'])
def test_the_suggested_line_for_a_label_is_toml(label):
    with pytest.raises(jd.Refused, match="lacks the label") as error:
        jd.tasks.table(ROWS, label=label, schema=SCHEMA)
    assert tomllib.loads(str(error.value).partition("such as ")[2]) == {label: ["no", "yes"]}


def test_another_row_changes_only_its_own_example():
    first = table(workers=3, sites=2)
    with pytest.warns(UserWarning, match="age is outside the range.*ward is no category"):
        second = table(with_row(age="150", ward="rare", ill=False), workers=3, sites=2)
    assert first.for_site is None
    for field in ("metadata", "read", "meaning", "example", "worker_weights"):
        np.testing.assert_equal(getattr(first, field), getattr(second, field))
    np.testing.assert_equal(first.stream.shards, second.stream.shards)
    for name, x in first.stream.examples.items():
        np.testing.assert_array_equal(x[1:], second.stream.examples[name][1:])


@pytest.mark.medium
def test_the_position_of_a_row_decides_neither_its_use_nor_its_worker():
    stream = dataclasses.replace(table(workers=2).stream, examples=np.arange(40))
    first, second = (
        np.sort(
            PoissonStream(stream, x, noise_multiplier=1, delta=1e-5, shares_noise=False)
            .batch(0)
            .examples
        )
        for x in (b"a", b"b")
    )
    assert sorted(first.ravel()) == [*range(40)]
    assert (first != second).any()
    assert [len(x) for x in table(test=ROWS).stream.shards] == [40]


def test_nothing_is_taken_from_the_rows_instead():
    for words, options in {
        "come from its rows": {"schema": None},
        "combined with by": {"by": "ward"},
        "combined with class_weights": {"class_weights": True},
        "write decimal=','": {"rows": with_row(age="2,5")},
        "none of the classes": {"rows": ROWS | {"ill": ["yes", "maybe"] * 20}},
        "a min below a max": {"schema": SCHEMA | {"age": {"min": 9, "max": 9}}},
        "lacks the label": {"schema": {"age": SCHEMA["age"], "ward": ["a"]}},
    }.items():
        with pytest.raises(jd.Refused, match=words), warnings.catch_warnings(action="ignore"):
            experiment(table(**options))


def test_a_range_in_percent_is_written_like_its_cells():
    rows = ROWS | {"age": ["50%", "100 %"] * 20}
    task = table(rows, schema=SCHEMA | {"age": {"min": 0, "max": 100, "unit": "%"}})
    np.testing.assert_allclose(task.stream.examples["features"][:2, 0], [0, 3**0.5], rtol=1e-6)


def test_an_error_names_the_cell_that_does_not_fit():
    for cell in ("old", "50%", "1e40", "3 kg"):
        with pytest.raises(jd.Refused, match=f"age holds '{cell}'"):
            table(ROWS | {"age": [*ROWS["age"][:-1], cell]})


def test_rows_between_stray_quotes_get_a_warning(tmp_path):
    rows = "yes,70,b,x\n" * 20
    (tmp_path / "a.csv").write_text(f'ill,age,ward,note\n{rows}no,3,a,"x\n{rows}no,2,a,5"\n')
    with pytest.warns(UserWarning, match="a cell of note spans 22 lines"):
        table(tmp_path / "a.csv")
