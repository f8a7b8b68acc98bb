"""The order for streaming: whole epochs, few shards at a time, and the same batches for any hosts."""

import numpy as np
import pytest

import jaxdist as jd
from jaxdist.data.shard_order import ShardOrder


def read_rows(order, steps, **selection):
    return np.stack([order.find_rows(order.find_slots(step, **selection)) for step in steps])


@pytest.mark.parametrize("seed", range(12))
def test_each_epoch_has_each_example_once(seed):
    draw = np.random.default_rng(seed)
    sizes = [1, *draw.integers(0, draw.choice([2, 9]), draw.choice([0, 3, 70]))]
    workers, batch_size = draw.choice([1, 2, 3]), draw.choice([1, 6, 7, 16])
    order = ShardOrder(sizes, workers=workers, batch_size=batch_size, seed=seed)
    counts = np.zeros(order.size, int)
    for rows in read_rows(order, range(3 * order.size // (workers * batch_size) + 2)):
        np.add.at(counts, rows, 1)
        assert counts.max() - counts.min() <= 1


def test_epochs_and_seeds_have_other_orders_and_any_step_is_computed_at_once():
    def read_epoch(number, seed=0):
        order = ShardOrder([8] * 16, workers=2, batch_size=8, seed=seed)
        return read_rows(order, range(8 * number, 8 * number + 8)).ravel().tolist()

    epochs = [read_epoch(1), read_epoch(2), read_epoch(10**8), read_epoch(1, seed=1)]
    assert all(sorted(epoch) == list(range(128)) for epoch in epochs)
    assert len(set(map(tuple, epochs))) == 4


@pytest.mark.parametrize(
    ("workers", "worker_hosts", "example_hosts"), [(8, 8, 1), (1, 1, 16), (2, 2, 4), (1, 1, 3)]
)
def test_a_host_reads_its_share_of_the_shards_and_gets_its_part_of_the_batch(
    workers, worker_hosts, example_hosts
):
    shards, batch_size = 480, 192 // workers
    order = ShardOrder([8] * shards, workers=workers, batch_size=batch_size, seed=0)
    whole = read_rows(order, range(20, 40))
    for own_workers in np.split(np.arange(workers), worker_hosts):
        for places in np.split(np.arange(batch_size), example_hosts):
            examples = slice(places[0], places[-1] + 1)
            rows = read_rows(order, range(20, 40), workers=own_workers, examples=examples)
            np.testing.assert_array_equal(rows, whole[:, own_workers, examples])
            assert len(np.unique(rows // 8)) <= 1.05 * shards / (worker_hosts * example_hosts) + 2


@pytest.mark.parametrize("shards", [1_000, 100_000])
def test_a_batch_needs_a_bounded_number_of_shards_and_the_first_very_few(shards):
    order = ShardOrder([500] * shards, workers=8, batch_size=128, seed=0)
    first, *later = (len(np.unique(rows // 500)) for rows in read_rows(order, [0, 1, 999]))
    assert first == 4
    assert all(60 <= count <= 128 for count in later)


def test_shards_that_are_sorted_by_class_give_every_worker_several_classes_in_every_batch():
    order = ShardOrder([256] * 64, workers=16, batch_size=32, seed=0)
    labels = read_rows(order, range(64)) // 256
    assert min(len(set(batch)) for step in labels for batch in step) >= 3
    # A worker does not keep its classes.
    assert set(labels[1:32, 0].ravel()) != set(labels[32:, 0].ravel())


def test_the_upcoming_shards_are_those_of_the_next_steps_and_few():
    sizes = np.random.default_rng(0).integers(20, 60, 200)
    order = ShardOrder(sizes, workers=4, batch_size=4, seed=0, open_shards=32)
    for step in (1, 200, order.size // 16 - 2):
        upcoming = order.list_upcoming(order.find_slots(step, workers=[2]))
        rows = read_rows(order, range(step, step + 70), workers=[2])
        assert set(np.cumsum(sizes).searchsorted(rows.ravel(), side="right")) <= set(upcoming)
        assert len(upcoming) <= 4 * 8


def test_a_bad_number_of_open_shards_is_rejected():
    with pytest.raises(jd.Refused, match="open_shards=0"):
        ShardOrder([5], workers=1, batch_size=1, seed=0, open_shards=0)
