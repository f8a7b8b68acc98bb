"""The model of a table behaves as the estimators of scikit-learn do."""

import copy
import dataclasses

import numpy as np
import optax
import pandas as pd
import pytest
from sklearn import inspection, metrics

import jaxdist as jd
from jaxdist.data.readers.cells import Cells
from jaxdist.tasks.tables.identifiers import is_identifier

AGES = np.random.default_rng(0).normal(50, 10, 200).round(1)
IS_ILL = AGES > 52
pytestmark = pytest.mark.usefixtures("standard_promotion")


def make_frame(negative=0, positive=1):
    return pd.DataFrame({"age": AGES, "ill": [positive if x else negative for x in IS_ILL]})


def train(table, folder, **options):
    task = jd.tasks.table(table, label="ill", **options)
    algorithm = jd.all_reduce(optax.sgd(0.5))
    experiment = jd.Experiment(algorithm=algorithm, task=task, steps=40, workers=1, writers=())
    jd.train(experiment, folder, verbose=False)
    return jd.load_model(folder)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return train(make_frame(), tmp_path_factory.mktemp("run"))


def with_labels_of(model, table, **options):
    """The model with the metadata of a task whose table writes the same classes in another way."""
    return dataclasses.replace(
        model, metadata=jd.tasks.table(table, label="ill", **options).metadata
    )


SPELLINGS = [(0, 1), (-1, 1), (False, True), ("0", "1"), ("N", "Y"), (" <=50K", " >50K")]


@pytest.mark.medium
@pytest.mark.parametrize("labels", SPELLINGS, ids=str)
@pytest.mark.parametrize("form", ["frame", "csv", "parquet"])
def test_predicted_labels_equal_those_that_pandas_reads(model, tmp_path, labels, form):
    table = frame = make_frame(*labels)
    if form != "frame":
        table = tmp_path / f"patients.{form}"
        getattr(frame, f"to_{form}")(table, index=False)
        frame = getattr(pd, f"read_{form}")(table)
    model = with_labels_of(model, table)

    predicted = model.predict(frame[["age"]])

    assert type(predicted.tolist()[0]) is type(frame["ill"].tolist()[0])
    assert model.classes_.tolist() == sorted(frame["ill"].unique().tolist())
    assert model.score(frame, frame["ill"]) == metrics.accuracy_score(frame["ill"], predicted) > 0.9


@pytest.mark.medium
def test_probabilities_are_sorted_by_label_also_where_no_is_the_larger(model):
    frame = make_frame("nein", "ja")
    model = with_labels_of(model, frame)
    logits = np.asarray(
        model.predict(jd.data.tables.Columns.from_json(model.metadata["columns"]).features(frame))
    )

    probabilities = model.predict_proba(frame)

    assert model.classes_.tolist() == ["ja", "nein"]
    np.testing.assert_allclose(probabilities[:, 0], 1 / (1 + np.exp(-logits)), rtol=1e-5)
    np.testing.assert_allclose(probabilities.sum(1), 1)
    assert (model.classes_[probabilities.argmax(1)] == model.predict(frame)).all()


@pytest.mark.medium
def test_the_tools_of_scikit_learn_take_the_model(model):
    frame = make_frame()
    rows = frame[list(model.feature_names_in_)]
    auc = metrics.get_scorer("roc_auc")(model, rows, frame["ill"])
    assert auc == metrics.roc_auc_score(frame["ill"], AGES)

    importance = inspection.permutation_importance(
        model, rows, frame["ill"], n_repeats=1, random_state=0
    )
    assert importance.importances_mean[0] > 0.3
    is_right = model.predict(rows) == frame["ill"]
    assert model.score(rows, frame["ill"], sample_weight=is_right) == 1
    assert "_call" not in vars(copy.copy(model))


@pytest.mark.medium
def test_one_row_of_a_frame_is_predicted_and_lists_get_the_line_to_write(model):
    assert model.predict(pd.DataFrame({"age": [20.0, 80.0]}).iloc[1]).tolist() == [1]
    with pytest.raises(jd.Refused, match=r"columns=model\.feature_names_in_"):
        model.predict([[20.0]])


def test_a_missing_column_is_not_mistaken_for_another_input():
    features = [jd.data.tables.Feature(f"{part} width", "number") for part in ("petal", "sepal")]
    with pytest.raises(jd.Refused, match=r"no column 'petal width': it has sepal width$"):
        jd.data.tables.Columns(tuple(features)).features({"sepal width": [1.0]})


@pytest.mark.medium
def test_a_schema_gives_the_labels_as_it_writes_them(model):
    schema = {"ill": [True, False], "age": {"min": 0, "max": 100}}
    model = with_labels_of(model, make_frame(False, True), schema=schema)
    assert model.predict({"age": [0.0, 100.0]}).tolist() == [False, True]
    assert model.predict({"age": [0.0]}).dtype == bool


@pytest.mark.medium
def test_a_row_without_values_keeps_its_place_and_gets_a_warning(model):
    with pytest.warns(jd.ResultWarning, match="1 of 3 rows .* row 2: age is missing"):
        predicted = model.predict(pd.DataFrame({"age": [20, np.nan, 80]}))
    assert predicted[[0, 2]].tolist() == [0, 1]


@pytest.mark.medium
def test_arrays_of_raw_values_are_not_taken_for_encoded_rows(model):
    for raw_values in (np.float32(AGES), AGES / 100):
        with pytest.raises(jd.Refused, match="for raw values, pass the data frame"):
            model.predict(raw_values[:, None])
    with pytest.raises(jd.Refused, match=r"float64\[200, 2\]: expected float32\[any, 1\]; pass"):
        model.predict(make_frame().to_numpy())
    with pytest.raises(jd.Refused, match="columns have no names"):
        model.predict_proba(AGES[:, None])
    with pytest.raises(jd.Refused, match="'1', are none of the model's classes|'0', are none"):
        model.score(make_frame(), make_frame("0", "1")["ill"])


@pytest.mark.medium
def test_a_model_of_an_earlier_release_gives_integers_and_warns_of_yes_and_no(model):
    def without_values(model):
        label = {name: x for name, x in model.metadata["label"].items() if name != "values"}
        return dataclasses.replace(model, metadata={**model.metadata, "label": label})

    assert without_values(model).predict({"age": [20, 80]}).tolist() == [0, 1]
    with pytest.warns(jd.ResultWarning, match="its labels are 'no' and 'yes'"):
        without_values(with_labels_of(model, make_frame(False, True))).predict({"age": [20]})


@pytest.mark.slow
def test_a_number_is_predicted_in_its_unit_and_has_no_probabilities(tmp_path):
    frame = pd.DataFrame({"age": AGES, "ill": 3 * AGES + np.arange(200) % 7})
    model = train(frame, tmp_path)
    r2 = metrics.r2_score(frame["ill"], model.predict(frame))
    assert model.score(frame, frame["ill"]) == pytest.approx(r2)
    assert r2 > 0.95
    assert not hasattr(model, "classes_")
    with pytest.raises(jd.Refused, match="ill is a number"):
        model.predict_proba(frame)


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("PassengerId", np.arange(200) * 7919),
        ("patient_id", np.arange(200) // 4),
        ("Kunde", 1000 + np.arange(200)),
    ],
)
def test_an_identifier_is_no_input_unless_it_is_declared(name, values):
    frame = make_frame().assign(**{name: values})
    inputs = jd.tasks.table(make_frame(), label="ill").example.shape[-1]
    task = jd.tasks.table(frame, label="ill")
    assert task.example.shape[-1] == inputs
    assert any(line.startswith(f"{name}: left out, it identifies") for line in task.read)
    assert jd.tasks.table(frame, label="ill", numbers=[name]).example.shape[-1] == inputs + 1


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("name", [f"Name {i // 8}" for i in range(200)]),
        ("customer no", np.arange(200) // 8),
        ("node_number", np.arange(200) % 30),
    ],
)
def test_a_column_that_may_identify_persons_has_to_be_declared(name, values):
    frame = make_frame().assign(**{name: values})
    with pytest.raises(jd.Refused, match=rf"{name} may identify .* drop=\['{name}'\]"):
        jd.tasks.table(frame, label="ill")
    jd.tasks.table(frame, label="ill", drop=[name])
    jd.tasks.table(frame, label="ill", categories=[name], test=frame)


def test_many_texts_with_many_rows_each_need_nothing():
    rows = {"district": [f"D{i % 25}" for i in range(600)], "y": np.arange(600) % 7 / 3}
    assert jd.tasks.table(rows, label="y").example.shape[-1] == 25


@pytest.mark.parametrize(
    ("name", "option"),
    [("patient_id", x) for x in (None, "drop", "numbers", "categories")] + [("subject", "drop")],
)
def test_the_visits_of_a_patient_are_on_one_side(name, option):
    patients = np.arange(200) // 5
    rows = {name: patients, "height": patients + 0.5, "visit": np.arange(200) % 5}
    options = {option: [name]} if option else {}
    task = jd.tasks.table(rows | {"ill": patients % 2}, label="ill", **options)
    (trained,) = task.stream.shards
    assert set(np.bincount(patients[trained])) == {0, 5}


VISITS = np.arange(900)
DOCTORS = np.random.default_rng(0).integers(60, size=900)


@pytest.mark.parametrize(
    ("columns", "drop"),
    [
        ({"patient_id": VISITS // 6, "visit_id": VISITS // 2}, []),
        ({"account_id": VISITS // 6, "visit_id": VISITS // 2}, []),
        ({"patient_id": VISITS // 6, "sample_id": VISITS % 400}, []),
        ({"Name": [f"Name {i // 6}" for i in VISITS], "doctor_id": DOCTORS}, ["Name"]),
        ({"Name": [f"Name {i // 6}" for i in VISITS], "doctor_id": VISITS % 400}, ["Name"]),
        ({"account_id": VISITS // 6, "note": [f"N{i % 170}" for i in VISITS]}, ["note"]),
    ],
)
def test_a_further_identifier_separates_no_visits_of_a_patient(columns, drop):
    rows = columns | {"height": VISITS + 0.5, "ill": VISITS // 6 % 2}
    (trained,) = jd.tasks.table(rows, label="ill", drop=drop).stream.shards
    assert set(np.bincount(trained // 6)) == {0, 6}
    assert 600 < len(trained) < 800


def test_no_guess_decides_between_two_identifiers_that_cross():
    rows = {"account_id": VISITS // 6, "project_id": VISITS % 400, "height": VISITS + 0.5}
    rows["ill"] = VISITS // 6 % 2
    with pytest.raises(jd.Refused, match="cannot be new in both project_id and account_id"):
        jd.tasks.table(rows, label="ill")
    jd.tasks.table(rows, label="ill", test=rows)


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("subject#", VISITS // 25),
        ("Name", [f"Name {i // 25}" for i in VISITS]),
        ("patient name", [f"Name {i // 3}" for i in VISITS]),
    ],
)
def test_a_person_with_any_number_of_rows_has_to_be_declared(name, values):
    rows = {name: values, "height": VISITS + 0.5, "ill": VISITS // 75 % 2}
    with pytest.raises(jd.Refused, match=f"{name} may identify"):
        jd.tasks.table(rows, label="ill")
    (trained,) = jd.tasks.table(rows, label="ill", drop=[name]).stream.shards
    assert not {*np.take(values, trained)} & {*np.delete(values, trained)}


@pytest.mark.parametrize("training", ["train.csv", "loans.csv"])
@pytest.mark.parametrize("test", ["test.csv", "loans_test.csv"])
def test_a_named_file_of_test_data_is_never_trained_on(tmp_path, training, test):
    for name in (training, test):
        make_frame().to_csv(tmp_path / name, index=False)
    files = [tmp_path / training, tmp_path / test]
    if (training, test) == ("loans.csv", "loans_test.csv"):
        with pytest.raises(jd.Refused, match=r"loans_test\.csv is named like test data"):
            jd.tasks.table(files, label="ill")
        return
    with pytest.warns(jd.ResultWarning, match=f"not trained on: {test}"):
        assert jd.tasks.table(files, label="ill").read[0].startswith("200 rows")


def test_the_formula_of_a_gas_is_no_identifier():
    cells = Cells("number", np.arange(200.0) % 60)
    names = ["PT08.S4(NO2)", "NO2", "NO", "Sensor (NO)", "PT08.S3(NO)", "CUSTOMER_NO", "Order No."]
    assert [name for name in names if is_identifier(name, cells) is None] == names[-2:]


def test_measurements_and_declared_categories_are_no_identifiers():
    frame = make_frame().assign(
        paid=np.arange(200) * 7919, ward_id=np.arange(200) % 5, store_id=np.arange(200) // 9
    )
    jd.tasks.table(frame[:198], label="ill", categories=["store_id"], test=frame[198:])


def test_numeric_categories_of_pandas_get_an_input_each():
    frame = pd.DataFrame({"store": np.arange(60) % 3, "y": np.arange(60) % 2})
    assert jd.tasks.table(frame, label="y").example.shape[-1] == 1
    frame = frame.astype("category")
    assert jd.tasks.table(frame, label="y").example.shape[-1] == 3
    assert jd.tasks.table(frame, label="y", numbers=["store"]).example.shape[-1] == 1


def test_test_rows_with_another_word_for_a_class_are_rejected():
    train = {"x": np.arange(40) / 3, "y": ["low", "high"] * 20}
    test = {"x": np.arange(40) / 7 + 0.01, "y": ["low", "H"] * 20}
    with pytest.raises(jd.Refused, match=r"20 of 40 test rows.* would be too good"):
        jd.tasks.table(train, label="y", test=test)
