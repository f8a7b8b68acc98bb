"""The default clipping norm, the warning of its bias, and the metrics of samples of different sizes."""

import numpy as np
import pytest
from private_runs import NORM, START, experiment, privacy, stream

import jaxdist as jd
from benchmarks.privacy import private_risks
from jaxdist.dp_sgd.sampling import PoissonStream
from jaxdist.run.experiment import trainer_of
from jaxdist.run.metrics.packed_metrics import pack
from jaxdist.run.metrics.worker_metrics import step_records

pytestmark = pytest.mark.usefixtures("standard_promotion")


@pytest.mark.slow
@pytest.mark.essential
def test_a_small_norm_shrinks_the_risk_and_gets_a_warning(tmp_path):
    _, risk, share, has_warned = private_risks.train_model(tmp_path, 1, 1, seed=0)
    assert risk < 0.6 * share
    assert has_warned


@pytest.mark.slow
def test_the_default_norm_keeps_the_risk_without_a_warning(tmp_path):
    _, risk, share, has_warned = private_risks.train_model(tmp_path, 8, None, seed=0)
    assert risk == pytest.approx(share, rel=0.3)
    assert not has_warned


def test_the_default_norm_comes_from_the_schema_and_other_tasks_have_none():
    rows = {name: [0, 1] for name in private_risks.SCHEMA}
    assert jd.tasks.table(rows, label="ill", schema=private_risks.SCHEMA).clip_norm == 3.6
    numeric = private_risks.SCHEMA | {"ill": {"min": 0, "max": 1}}
    rows = {**rows, "ill": np.asarray(rows["ill"], float)}
    assert jd.tasks.table(rows, label="ill", schema=numeric).clip_norm == 1.8
    with pytest.raises(jd.Refused, match="no default clipping norm"):
        experiment(privacy=privacy(clip_norm=None))


@pytest.mark.medium
def test_metrics_are_means_over_all_sampled_records():
    trainer = trainer_of(experiment())
    samples = PoissonStream(
        stream(batch_size=48), b"a", noise_multiplier=0, delta=1e-5, shares_noise=True
    )
    batch = samples.batch(0)

    def record_step(sizes):
        _, metrics = trainer.step(trainer.init(START), batch._replace(size=np.int32(sizes)))
        (packed,) = pack({1: metrics}, trainer.mesh, capacity=1)
        ((_, record),) = step_records(packed, trainer, START)
        return record

    for sizes in ([2, 30], [0, 20]):
        is_sampled = np.arange(64) < np.array(sizes)[:, None]
        inputs = 2 * batch.examples["x"][is_sampled].astype(np.float64)
        errors = np.linalg.norm(inputs @ START["w"] - batch.examples["y"][is_sampled], axis=1)
        lengths = errors * np.sqrt((inputs**2).sum(1) + 1)
        record = record_step(sizes)
        assert record["loss"] == pytest.approx(np.mean(errors**2) / 2, rel=1e-5)
        assert record["clipped_share"] == pytest.approx(np.mean(lengths > NORM))
        assert record["sampled_records"] == sum(sizes)
    assert "loss" not in record_step([0, 0])
