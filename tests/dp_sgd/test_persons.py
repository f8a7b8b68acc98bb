"""With a person in the schema, all rows of a person are sampled and clipped together."""

import numpy as np
import optax
import pytest
from private_runs import experiment, privacy

import jaxdist as jd
from jaxdist.dp_sgd.ledger import Entry, Ledger
from jaxdist.dp_sgd.sampling import PoissonStream
from jaxdist.run.experiment import initializer, trainer_of
from jaxdist.run.identity.options import as_config
from jaxdist.run.privacy import planning
from jaxdist.storage.privacy_statement import format_statement

pytestmark = pytest.mark.usefixtures("standard_promotion")
COLUMNS = {"ill": [0, 1], "age": {"min": 0, "max": 100}}
RANDOM = np.random.default_rng(0)
ROWS = {
    "patient": RANDOM.permutation(np.repeat(np.arange(6), np.arange(1, 7))),
    "age": np.arange(0, 101, 5),
    "ill": RANDOM.integers(2, size=21),
}


def make_table(source=ROWS, person=(), **options):
    schema = COLUMNS | {"patient": {"person": True, **dict(person)}}
    return jd.tasks.table(source, label="ill", schema=schema, **options)


def sample(task):
    return PoissonStream(task.stream, b"a", noise_multiplier=0, delta=1e-5, shares_noise=True)


@pytest.mark.medium
def test_the_mean_gradient_of_each_person_is_clipped_as_in_numpy():
    task = make_table(workers=2, penalty=0)
    private = experiment(
        task, algorithm=jd.all_reduce(optax.sgd(1.0)), privacy=privacy(clip_norm=0.3)
    )
    trainer = trainer_of(private)
    state = trainer.init(initializer(private))
    inputs = np.column_stack([(ROWS["age"] - 50) / 50 * 3**0.5, np.ones(21)])
    weights = np.zeros(2)
    for step in range(3):
        state, _ = trainer.step(state, sample(task).batch(step))
        of_rows = (1 / (1 + np.exp(-inputs @ weights)) - ROWS["ill"])[:, None] * inputs
        of_persons = np.array([of_rows[ROWS["patient"] == x].mean(0) for x in range(6)])
        scales = np.minimum(1, 0.3 / np.linalg.norm(of_persons, axis=1))
        assert scales.min() < scales.max() == 1
        weights -= scales @ of_persons / 6
    layer = trainer.readout(state)["Dense_0"]
    np.testing.assert_allclose([layer["kernel"].item(), layer["bias"].item()], weights, atol=1e-6)


@pytest.mark.medium
def test_each_person_is_drawn_at_one_rate_and_all_rows_take_turns():
    batches = sample(make_table(person={"rows": 3}, batch_size=3))
    drawn = np.zeros(21)
    for step in range(1000):
        batch = batches.batch(step)
        for place in range(batch.size[0]):
            ages = batch.examples["features"][0, place, batch.examples["weight"][0, place] > 0, 0]
            rows = np.rint(10 + 10 * ages / 3**0.5).astype(int)
            (person,) = set(ROWS["patient"][rows])
            assert len(set(rows)) == min(person + 1, 3)
            drawn[rows] += 1
    np.testing.assert_allclose(
        drawn / 1000, np.minimum(1, 3 / (ROWS["patient"] + 1)) / 2, atol=0.05
    )


def test_a_person_is_one_record_across_files_and_the_rows_are_not_counted_for_others(tmp_path):
    (tmp_path / "a.csv").write_text("patient,age,ill\n001,5,0\n2.0,9,1\nAb,7,1\naB ,8,0\n")
    task = make_table([ROWS, ROWS, tmp_path / "a.csv"], sites=2)
    assert task.worker_weights == [7]
    assert task.metadata == make_table(sites=2).metadata
    assert task.data_digest() != make_table(sites=2).data_digest()
    with pytest.raises(jd.Refused, match="both training and test rows: 2"):
        make_table(test=tmp_path / "a.csv")


def test_a_row_without_a_clear_person_is_rejected():
    for words, options in {
        "patient is missing": {"source": ROWS | {"patient": ["a"] * 20 + ["NA"]}},
        "belongs to no person": {"source": ROWS | {"patient": [1.0] * 20 + [np.nan]}},
        "16 or more digits": {"source": ROWS | {"patient": ROWS["patient"] + 10**17}},
        "no column 'patient'": {"source": {name: ROWS[name] for name in COLUMNS}},
        "1 to 4,096 rows": {"person": {"rows": 0}},
        "needs batches": {"batch_size": None},
    }.items():
        with pytest.raises(jd.Refused, match=words):
            make_table(**options)


def test_without_a_person_no_file_is_doubled_silently(tmp_path):
    def read(*names):
        return jd.tasks.table([tmp_path / x for x in names], label="ill", schema=COLUMNS)

    for name in ("a.csv", "b.csv"):
        (tmp_path / name).write_text("age,ill\n5,0\n9,1\n")
    with pytest.warns(jd.ResultWarning, match="read once"):
        assert len(read("a.csv", "a*.csv").stream.shards[0]) == 2
    with pytest.raises(jd.Refused, match="b.csv repeats the rows of"):
        read("*.csv")


@pytest.mark.parametrize(("name", "drop"), [("patient_id", []), ("Subject", ["Subject"])])
def test_the_visits_of_a_patient_are_not_taken_for_records(name, drop):
    rows = {name: np.arange(90) // 3, "age": np.arange(90), "ill": np.arange(90) % 2}
    with pytest.raises(jd.Refused, match=f"write {name} = {{person = true}}"):
        jd.tasks.table(rows, label="ill", schema=COLUMNS, drop=drop)
    task = jd.tasks.table(rows | {name: np.arange(90)}, label="ill", schema=COLUMNS, drop=[name])
    assert task.privacy_unit == "row"


def test_test_rows_need_no_person():
    task = make_table(test={"age": [1, 2, 3], "ill": [0, 1, 0]}, sites=2)
    assert task.worker_weights == [6]
    assert "test" in task.evaluations


def test_identifiers_from_a_spreadsheet_are_one_person_or_are_rejected(tmp_path):
    def read(*identifiers):
        file = tmp_path / "rows.tsv"
        file.write_text("patient\tage\till\n" + "".join(f"{x}\t5\t0\n" for x in identifiers))
        return make_table(file, sites=2)

    assert read("0010000", "10,000", "'0010000", '="0010000"', "7").worker_weights == [2]
    with pytest.raises(jd.Refused, match="a spreadsheet has rounded"):
        read("4.00371E+11", "7")
    with pytest.raises(jd.Refused, match="belongs to no person"):
        read("Unknown", "7")


def test_a_ledger_with_rows_gives_no_total_for_persons():
    private = experiment(make_table(workers=2), privacy=privacy(ledger="a.ledger"))
    entry = Entry("other", 1, 1.0, 5.0, 2.0, 1)
    for name, has_total in [("0123", False), (planning.name_start(private), True)]:
        status = planning.compute_status(as_config(private), Ledger(9, 1e-5, {name: entry}), "mine")
        assert ("for all trainings" in format_statement(status)) == has_total


def test_a_loose_range_of_the_label_gets_a_warning():
    rows = {"age": np.arange(100), "cost": np.arange(100.0)}
    schema = {"age": COLUMNS["age"], "cost": {"min": 0, "max": 1000}}
    with pytest.warns(jd.ResultWarning, match="cost fills only 10% of its range"):
        jd.tasks.table(rows, label="cost", schema=schema)
