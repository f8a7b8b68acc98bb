"""`jd.sweep`: the runs of a function, trained together, compared, and never trained twice."""

import optax
import pytest

import jaxdist as jd
from jaxdist.errors import Refused
from jaxdist.run.record.run_folder import read_record
from jaxdist.run.reports.comparison import Run
from jaxdist.run.reports.seeds import grouped
from jaxdist.storage.metric_records import read_metrics

PNG = b"\x89PNG"


def experiment(*, learning_rate=0.1, workers=2, seed=0):
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(learning_rate)),
        task=jd.tasks.digits(workers, batch_size=4, seed=seed),
        steps=2,
        workers=workers,
        seed=seed,
    )


@pytest.mark.slow
def test_runs_are_grouped_by_their_values_and_a_finished_sweep_trains_nothing(tmp_path):
    def sweep(log):
        return jd.sweep(
            experiment, tmp_path, values={"learning_rate": [0.1, 0.2]}, seeds=2, log=log
        )

    first = sweep(lambda line: None)
    assert first.finished
    assert first._repr_png_().startswith(PNG)
    runs = {
        str(tmp_path / name): Run(read_metrics(tmp_path / name), read_record(tmp_path / name))
        for name in first.runs
    }
    groups = grouped(runs)
    assert {group.name: len(group.runs) for group in groups} == {
        "learning_rate=0.1": 2,
        "learning_rate=0.2": 2,
    }
    before = {name: run.lines for name, run in runs.items()}
    assert sweep(lambda line: None) == first
    assert {name: read_metrics(type(tmp_path)(name)) for name in runs} == before


@pytest.mark.parametrize(
    ("build", "values", "message"),
    [
        (experiment, {}, "nothing varies"),
        (experiment, {"seed": [1, 1]}, "seed=1 is given twice"),
        (lambda seed: None, {"seed": [1]}, r"returned a NoneType: expected a jd\.Experiment"),
    ],
)
def test_a_sweep_without_runs_is_rejected(tmp_path, build, values, message):
    with pytest.raises(Refused, match=message):
        jd.sweep(build, tmp_path / "sweep", values=values)
    assert not (tmp_path / "sweep").exists()


@pytest.mark.medium
def test_a_scaling_prediction_has_a_plot_and_a_text():
    scaling = jd.predict_scaling(experiment, workers=[64])
    assert scaling._repr_png_().startswith(PNG)
    assert "this config" in str(scaling)
