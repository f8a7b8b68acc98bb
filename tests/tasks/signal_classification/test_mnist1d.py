"""MNIST-1D has the size and the statistics that its paper gives."""

import importlib.util

import numpy as np
import pytest
from mnist1d import data as mnist1d_package

from jaxdist import errors
from jaxdist.tasks.signal_classification import mnist1d

# The first ten samples of a shuffled signal in the published table.
FIRST_OF_SHUFFLED = [19, 22, 4, 32, 17, 18, 28, 31, 11, 24]


@pytest.fixture
def few(monkeypatch):
    """Thirty signals of noise in place of the data set, which takes many seconds to generate."""
    draw = np.random.default_rng(0)
    signals = draw.normal(size=(2, 15, 40)).astype(np.float32)
    labels = draw.integers(10, size=(2, 15)).astype(np.int32)
    generated = mnist1d.Signals(signals[0], labels[0], signals[1], labels[1])
    monkeypatch.setattr(mnist1d, "_generate", lambda shuffled: generated)


@pytest.mark.slow
def test_the_signals_have_the_published_sizes_and_statistics():
    data = mnist1d.load()
    assert (data.train_signals.shape, data.test_signals.shape) == ((4000, 40), (1000, 40))
    assert data.train_signals.dtype == np.float32
    assert data.train_labels.dtype == np.int32
    everything = np.concatenate([data.train_signals, data.test_signals])
    assert abs(everything.mean()) < 1e-5
    assert abs(everything.std() - 1) < 1e-5
    labels = np.concatenate([data.train_labels, data.test_labels])
    assert np.bincount(labels).tolist() == [500] * 10
    assert len(np.unique(everything, axis=0)) == 5000, "a signal is in both parts"


@pytest.mark.slow
def test_shuffling_applies_the_permutation_of_the_published_table():
    plain, shuffled = mnist1d.load().train_signals, mnist1d.load(shuffled=True).train_signals
    np.testing.assert_array_equal(plain[:, FIRST_OF_SHUFFLED], shuffled[:, :10])


def test_shuffling_applies_one_permutation_to_all_signals(monkeypatch):
    options = mnist1d_package.get_dataset_args()
    options.num_samples = 50  # all 5,000 take many seconds
    monkeypatch.setattr(mnist1d_package, "get_dataset_args", lambda: options)
    monkeypatch.setattr(mnist1d, "_generate", mnist1d._generate.__wrapped__)  # not from the cache
    plain, shuffled = mnist1d.load(), mnist1d.load(shuffled=True)
    # Column j of the shuffled signals is column order[j] of the plain ones.
    same = (plain.train_signals[:, :, None] == shuffled.train_signals[:, None, :]).all(axis=0)
    assert same.sum(axis=0).tolist() == same.sum(axis=1).tolist() == [1] * 40
    order = same.argmax(axis=0)
    assert order.tolist() != list(range(40))
    np.testing.assert_array_equal(plain.test_signals[:, order], shuffled.test_signals)
    np.testing.assert_array_equal(plain.test_labels, shuffled.test_labels)


def test_the_signals_cannot_be_written_to(few):
    for shuffled in (False, True):
        with pytest.raises(ValueError, match="read-only"):
            mnist1d.load(shuffled=shuffled).train_signals[0] = 0


def test_without_the_package_the_message_has_the_command_that_installs_it(monkeypatch):
    monkeypatch.setattr(mnist1d, "_generate", mnist1d._generate.__wrapped__)  # not from the cache
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(errors.Refused, match=r"pip install 'jaxdist\[mnist1d\]'"):
        mnist1d.load()
