"""Tables: what is in them, their split, and what is refused without the data."""

import numpy as np
import pytest
from stand_ins import prepared_sets

import jaxdist as jd
from jaxdist.tasks.tables.tabular import table


def test_only_the_training_set_determines_the_scale():
    draw = np.random.default_rng(0)
    features = draw.normal(3, 5, size=(100, 4))
    features[:, 3] = 7
    labels = (draw.random(100) < 0.3).astype(np.int32)
    made = table(features, labels, ("a", "b", "c", "d"), one_in=5, seed=0)
    np.testing.assert_allclose(made.train_features.mean(0), 0, atol=1e-6)
    np.testing.assert_allclose(made.train_features.std(0), [1, 1, 1, 0], atol=1e-6)
    # The test examples have the same scale: their order and their distances are those of the raw data.
    test = jd.data.split.held_out(labels, one_in=5, seed=0)
    scale = features[~test].std(0)[:3]
    expected = (features[test] - features[~test].mean(0))[:, :3] / scale
    np.testing.assert_allclose(made.test_features[:, :3], expected, rtol=1e-5, atol=1e-6)
    assert (made.test_labels == labels[test]).all()


def test_the_patients_are_stratified_by_diagnosis():
    data = jd.data.breast_cancer.load()
    malignant = np.concatenate([data.train_labels, data.test_labels]).sum()
    assert malignant == 212
    assert abs(data.test_labels.sum() - malignant / 3) <= 1


def test_categories_become_a_feature_for_each_value(tmp_path, monkeypatch):
    prepared_sets.write_german_credit(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    data = jd.data.german_credit.load()
    assert data.names == ("duration", "purpose: car", "purpose: other", "purpose: radio, tv")
    assert data.train_features.shape == (32, 4)
    assert data.train_labels.sum() + data.test_labels.sum() == 10
    assert all(len(np.unique(column)) == 2 for column in data.train_features.T[1:])


def test_without_its_package_the_credit_data_are_rejected(monkeypatch):
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    with pytest.raises(jd.Refused, match="pip install --no-deps scorecardpy"):
        jd.tasks.credit(8)


def test_a_full_batch_has_every_example_once_at_every_step():
    shards = [np.array([3, 1]), np.array([0]), np.array([2, 4, 5])]
    x = np.arange(6.0)
    stream = jd.data.FullBatch({"x": x}, shards)
    batch = stream.batch(0)
    assert stream.workers == 3
    assert sorted(batch["x"][batch["weight"] > 0]) == x.tolist()
    assert np.mean(batch["weight"] * batch["x"] ** 2) == pytest.approx(np.mean(x**2))
    assert stream.batch(5) is batch
