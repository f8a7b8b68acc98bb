"""A later fix of a reader changes no split, and no run is tested on rows that it may have learned."""

import json
from pathlib import Path
from unittest import mock

import numpy as np
import optax
import pytest
from PIL import Image
from support.earlier_release import date_back

import jaxdist as jd
from jaxdist.cli.main import main
from jaxdist.data import split
from jaxdist.data.readers import table_files, table_folders
from jaxdist.tasks.base import Site
from jaxdist.tasks.language_modeling import file_split, text_hashes
from jaxdist.tasks.machine_translation import parallel_texts
from jaxdist.tasks.sentiment_analysis import rated_texts
from jaxdist.tasks.stored_runs import get_choices
from jaxdist.utils.data_choices import keep_indices, repeat_choices

pytestmark = pytest.mark.usefixtures("standard_promotion")

CONFIG = """
import optax
import jaxdist as jd

def experiment(*, steps: int = 2):
    task = jd.tasks.table("visits.csv", label="ill", workers=1)
    stop = jd.early_stopping("test/auc", patience=9)
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.1)), task=task, steps=steps, writers=(), stop=stop
    )
"""
HELD_OUT = split.held_out


@pytest.fixture(autouse=True)
def _with_a_table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_table(tmp_path / "visits.csv")
    (tmp_path / "config.py").write_text(CONFIG)


def write_table(file, first=0):
    rows = "".join(f"{i * 0.37 % 5:.2f},{i % 2}\n" for i in range(first, first + 200))
    file.write_text(f"dose,ill\n{rows}")


def change_split():
    """Stands for a release that holds out other rows and images."""
    return mock.patch.object(
        split, "held_out", lambda labels, one_in, seed: HELD_OUT(labels, one_in=one_in, seed=7)
    )


def train(*words):
    return main(["train", "config.py", "--workdir", "run", *words])


def list_tested_steps():
    records = map(json.loads, Path("run/metrics.jsonl").read_text().splitlines())
    return [record["step"] for record in records if "test/auc" in record]


@pytest.mark.medium
def test_a_run_keeps_its_rows_when_the_split_changes(capsys):
    assert train() == 0
    with change_split():
        assert train("--steps", "4") == 0
        assert main(["eval", "run"]) == 0
    assert "recorded evaluation" not in capsys.readouterr().out
    assert list_tested_steps() == [2, 4]


@pytest.mark.medium
def test_a_run_with_another_reading_needs_force_and_is_not_tested_again(tmp_path, capsys):
    with change_split():
        assert train() == 0
    date_back(tmp_path / "run")
    recorded = f"{jd.load_results('run')['test/auc'].iloc[-1]:.3f}"[:-1]

    def assert_recorded_evaluation():
        capsys.readouterr()
        assert main(["eval", "run"]) == 0
        printed = capsys.readouterr().out
        assert "this is the recorded evaluation" in printed
        assert recorded in printed

    assert_recorded_evaluation()
    assert main(["export", "run", "--int8", "--to", "model.safetensors"]) != 0
    assert main(["export", "run", "--to", "model.safetensors"]) == 0
    assert train("--steps", "4") != 0
    message = capsys.readouterr().err
    assert "read these files differently" in message
    assert "--resume force" in message
    assert "--init-from" not in message

    with pytest.warns(jd.ResultWarning, match="no longer evaluated"):
        assert train("--steps", "4", "--init-from", "run", "--workdir", "other") == 0
    assert "test/auc" not in jd.load_results("other")
    with pytest.warns(jd.ResultWarning, match="no longer evaluated"):
        assert train("--steps", "4", "--resume", "force") == 0
    assert train("--steps", "6") == 0
    assert list_tested_steps() == [2]
    assert_recorded_evaluation()


@pytest.mark.medium
def test_a_site_that_continues_a_run_keeps_its_rows(tmp_path):
    def train_site(name, steps, **options):
        experiment = jd.Experiment(
            algorithm=jd.diloco(optax.sgd(0.0), optax.sgd(1.0), period=2),
            task=jd.tasks.table("visits.csv", label="ill", workers=1),
            steps=steps,
            writers=[],
            joint=jd.Joint(tmp_path / f"shared_{name}", site=0, sites=1, **options),
        )
        return jd.train(experiment, name, verbose=False).last["test/auc"]

    with change_split():
        auc = train_site("first", 2)
    assert train_site("second", 4, continue_from="first", continue_at=2) == auc


def test_a_rebuilt_task_keeps_its_replaced_fields_and_its_rows_at_a_site():
    with change_split():
        earlier = jd.tasks.table("visits.csv", label="ill")
    task = jd.tasks.table("visits.csv", label="ill")
    assert task.for_stored_run(task, get_choices(task)) is task
    assert not np.array_equal(task.stream.shards[0], earlier.stream.shards[0])

    stored = task.for_stored_run(task._replace(report=None), get_choices(earlier))
    assert stored.report is None
    fitted = stored.for_site(stored, Site(0, 1, lambda name, value: {0: value}))
    for each in (stored, fitted):
        np.testing.assert_array_equal(each.stream.shards[0], earlier.stream.shards[0])


def list_tables(folder):
    for number in range(3):
        write_table(folder / "tables" / f"{number}.csv", 200 * number)
    return [sheet.name for sheet in table_files.read("tables", ["ill"])]


def list_images(folder):
    for number in range(20):
        (folder / "images" / str(number % 2)).mkdir(parents=True, exist_ok=True)
        Image.new("L", (2, 2), number).save(folder / "images" / str(number % 2) / f"{number}.png")
    return list(jd.data.image_files.load("images")["test"].files)


def list_texts(folder):
    return rated_texts.held_out([*map(str, range(50))], np.zeros(50, int)).tolist()


def list_translations(folder):
    return parallel_texts.held_out({"de": {f"text {'a' * i}": "..." for i in range(40)}})


def list_windows(folder):
    files = file_split.FileSpans(["a", "b"], np.array([0, 1000, 1050]))
    return file_split.split_files(files, 4, training_size=230, may_shift=True).held_out.tolist()


@pytest.mark.parametrize(
    ("choose", "fix"),
    [
        (
            list_tables,
            mock.patch.object(table_folders, "select_tables", lambda _, x, **k: x[:0:-1]),
        ),
        (list_images, change_split()),
        (list_texts, mock.patch.object(text_hashes, "held_out", lambda x, y, one_in: y == 0)),
        (list_translations, mock.patch.object(parallel_texts, "ONE_IN", 2)),
        (list_windows, mock.patch.object(file_split, "TEST_ROWS", 3)),
    ],
    ids=lambda x: getattr(x, "__name__", ""),
)
def test_a_fixed_reader_repeats_a_stored_choice(choose, fix, tmp_path):
    (tmp_path / "tables").mkdir()
    with repeat_choices({}) as stored:
        chosen = choose(tmp_path)
    with fix:
        assert choose(tmp_path) != chosen
        with repeat_choices(stored):
            assert choose(tmp_path) == chosen


def test_a_new_file_is_not_ignored_by_a_stored_choice(tmp_path):
    (tmp_path / "tables").mkdir()
    with repeat_choices({}) as stored:
        list_tables(tmp_path)
    write_table(tmp_path / "tables" / "new.csv", 900)
    with repeat_choices(stored):
        assert len(list_tables(tmp_path)) == 4


def test_a_damaged_choice_is_rejected():
    with repeat_choices({}) as stored:
        keep_indices("rows", None, np.arange(50), count=50)
    for choices in (stored, dict.fromkeys(stored, "AAAA"), dict.fromkeys(stored, 3)):
        with repeat_choices(choices), pytest.raises(jd.Refused, match="damaged choice"):
            keep_indices("rows", None, np.arange(2), count=5)
