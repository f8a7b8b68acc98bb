"""What splits and streams promise: nothing lost, nothing doubled, nothing that depends on order."""

import hashlib
import itertools
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import jaxdist as jd
from jaxdist.data import FullBatch, Stream, digits, split
from jaxdist.data import stream as streams
from jaxdist.errors import Refused

LABELS = digits.load().train_labels
SPLITS = {
    "iid": lambda labels, workers, seed: split.iid(labels, workers, seed=seed),
    "by_label": lambda labels, workers, seed: split.by_label(labels, workers, seed=seed),
    "dirichlet": lambda labels, workers, seed: split.dirichlet(
        labels, workers, concentration=0.3, seed=seed
    ),
}


def uneven_stream(*, batch_size=3, seed=0):
    shards = [np.arange(5), np.arange(5, 12), np.arange(12, 13), np.arange(13, 40)]
    return Stream(
        {"x": np.arange(40), "y": -np.arange(40.0)}, shards, batch_size=batch_size, seed=seed
    )


def test_the_digits_have_the_documented_shapes_and_values():
    data = digits.load()
    assert data.train_images.shape == (1437, 8, 8, 1)
    assert data.test_images.shape == (360, 8, 8, 1)
    assert data.train_images.dtype == data.test_images.dtype == np.uint8
    assert data.train_labels.dtype == data.test_labels.dtype == np.int32
    assert (data.train_images.min(), data.train_images.max()) == (0, 16)
    everything = np.concatenate([data.train_images, data.test_images])
    assert len(np.unique(everything.reshape(1797, -1), axis=0)) == 1797, "an image is in both parts"


def test_the_split_of_the_digits_is_stratified_and_follows_its_seed():
    data, again, other = digits.load(), digits.load(seed=0), digits.load(seed=1)
    train, test = np.bincount(data.train_labels), np.bincount(data.test_labels)
    assert np.abs(test - (train + test) / 5).max() <= 1
    assert (data.test_images == again.test_images).all()
    assert (data.test_images != other.test_images).any()


def test_the_default_split_of_the_digits_never_changes():
    # Published accuracies rest on it. If NumPy or scikit-learn ever changes it, find a way back.
    data = digits.load()
    digest = hashlib.sha256(b"".join(array.tobytes() for array in data)).hexdigest()
    assert digest.startswith("242f707868cff26f")


def test_the_digits_cannot_be_written_to():
    with pytest.raises(ValueError, match="read-only"):
        digits.load().train_images[0] = 0


@pytest.mark.parametrize("name", SPLITS)
@pytest.mark.parametrize("workers", [1, 2, 7, 64])
def test_shards_are_disjoint_complete_and_never_empty(name, workers):
    shards = SPLITS[name](LABELS, workers, 0)
    assert len(shards) == workers
    assert all(len(shard) for shard in shards)
    assert sorted(np.concatenate(shards).tolist()) == list(range(len(LABELS)))


@pytest.mark.medium
@given(
    st.lists(st.integers(-2, 5), min_size=1, max_size=40),
    st.integers(1, 40),
    st.integers(0, 2**32),
    st.sampled_from(sorted(SPLITS)),
)
def test_any_labels_over_any_workers_are_split_whole(labels, workers, seed, name):
    workers = min(workers, len(labels))
    shards = SPLITS[name](labels, workers, seed)
    assert len(shards) == workers
    assert all(len(shard) for shard in shards)
    assert sorted(np.concatenate(shards).tolist()) == list(range(len(labels)))


@pytest.mark.parametrize("name", SPLITS)
def test_a_split_follows_its_seed(name):
    first, again, other = (SPLITS[name](LABELS, 8, seed) for seed in (0, 0, 1))
    assert all((a == b).all() for a, b in zip(first, again, strict=True))
    assert any(len(a) != len(b) or (a != b).any() for a, b in zip(first, other, strict=True))


@pytest.mark.parametrize("name", ["iid", "by_label"])
def test_even_splits_are_even_up_to_one(name):
    sizes = [len(shard) for shard in SPLITS[name](LABELS, 10, 0)]
    assert max(sizes) - min(sizes) <= 1


def test_iid_takes_a_number_or_an_array():
    by_number, by_array = split.iid(100, 3, seed=5), split.iid(np.zeros(100), 3, seed=5)
    assert all((a == b).all() for a, b in zip(by_number, by_array, strict=True))


def skew(shards):
    """Mean over workers of the total variation distance between their labels and everyone's."""
    everyone = np.bincount(LABELS, minlength=10) / len(LABELS)
    shares = [np.bincount(LABELS[shard], minlength=10) / len(shard) for shard in shards]
    return np.mean([np.abs(p - everyone).sum() / 2 for p in shares])


def test_label_skew_is_really_skewed():
    by_label = split.by_label(LABELS, 10, seed=0)
    assert skew(by_label) > 0.8
    assert all(len(np.unique(LABELS[shard])) <= 3 for shard in by_label)
    assert skew(split.iid(LABELS, 10, seed=0)) < 0.12


def test_dirichlet_goes_from_alike_to_unlike():
    ladder = [
        np.mean([skew(split.dirichlet(LABELS, 10, concentration=c, seed=s)) for s in range(3)])
        for c in (1e-3, 0.1, 1.0, 100.0)
    ]
    assert ladder == sorted(ladder, reverse=True)
    assert ladder[0] > 0.7
    assert ladder[-1] < 0.1


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: split.iid(3, 4, seed=0), "workers=4 with 3 examples.*workers=3 or fewer"),
        (lambda: split.iid(3, 0, seed=0), "workers=0.*workers=1"),
        (lambda: split.iid(3.5, 1, seed=0), r"labels_or_n=3.5.*len\(labels\)"),
        (lambda: split.iid(3, 1, seed=-1), "seed=-1.*seed=0"),
        (lambda: split.iid(3, 1, seed=0.5), "seed=0.5"),
        (lambda: split.by_label(np.eye(3), 2, seed=0), r"shape \(3, 3\).*argmax"),
        (lambda: split.by_label(["a", "b"], 2, seed=0), "return_inverse"),
        (lambda: split.dirichlet([0, 1], 2, concentration=0, seed=0), "concentration=0.*0.1"),
        (
            lambda: split.dirichlet([0, 1], 2, concentration=float("nan"), seed=0),
            "concentration=nan",
        ),
    ],
)
def test_a_split_rejects_with_a_suggested_fix(call, message):
    with pytest.raises(ValueError, match=message):
        call()


def test_the_same_seed_gives_the_same_batches_and_another_does_not():
    first, again, other = uneven_stream(seed=3), uneven_stream(seed=3), uneven_stream(seed=4)
    assert (first.batches(0, 20)["x"] == again.batches(0, 20)["x"]).all()
    assert (first.batches(0, 20)["x"] != other.batches(0, 20)["x"]).any()


def test_leaves_have_a_workers_axis_and_stay_together():
    images = digits.load().train_images
    shards = split.iid(len(images), 4, seed=0)
    stream = Stream({"image": images, "label": LABELS}, shards, batch_size=16, seed=0)
    batch = stream.batch(5)
    assert batch["image"].shape == (4, 16, 8, 8, 1)
    assert batch["image"].dtype == np.uint8
    rows = stream.indices(5, 1)[0]
    assert (batch["image"] == images[rows]).all()
    assert (batch["label"] == LABELS[rows]).all()
    assert all(np.isin(rows[worker], shards[worker]).all() for worker in range(4))


@pytest.mark.parametrize("batch_size", [1, 3, 5, 11])
def test_steps_out_of_order_equal_steps_in_order(batch_size):
    in_order = [uneven_stream(batch_size=batch_size).batch(step)["x"] for step in range(30)]
    stream = uneven_stream(batch_size=batch_size)
    steps = np.random.default_rng(0).permutation(30)
    for step in np.concatenate([steps, steps[::-1]]):
        assert (stream.batch(int(step))["x"] == in_order[step]).all()


@pytest.mark.parametrize("batch_size", [1, 3, 5, 11])
def test_many_steps_at_once_equal_steps_one_by_one(batch_size):
    stream = uneven_stream(batch_size=batch_size)
    together = stream.batches(4, 9)
    assert together["x"].shape == (9, 4, batch_size)
    one_by_one = np.stack([stream.batch(4 + k)["x"] for k in range(9)])
    assert (together["x"] == one_by_one).all()
    assert (together["y"] == -one_by_one).all()


def test_iterating_continues_forever_and_from_anywhere():
    stream = uneven_stream()
    for step, batch in enumerate(itertools.islice(stream, 12)):
        assert (batch["x"] == stream.batch(step)["x"]).all()
    for step, batch in zip(range(1000, 1005), stream.iterate(start=1000), strict=False):
        assert (batch["x"] == stream.batch(step)["x"]).all()


@pytest.mark.slow
@given(st.lists(st.integers(1, 9), min_size=1, max_size=5), st.integers(1, 12), st.integers(0, 100))
@pytest.mark.essential
def test_every_epoch_of_every_worker_sees_each_example_exactly_once(sizes, batch_size, seed):
    ends = np.cumsum(sizes)
    shards = [np.arange(end - size, end) for end, size in zip(ends, sizes, strict=True)]
    stream = Stream({"x": np.arange(ends[-1])}, shards, batch_size=batch_size, seed=seed)
    drawn = stream.batches(0, 40)["x"].swapaxes(0, 1).reshape(len(sizes), -1)
    for shard, sequence in zip(shards, drawn, strict=True):
        epochs = len(sequence) // len(shard)
        assert epochs >= 4
        for epoch in np.split(sequence[: epochs * len(shard)], epochs):
            assert sorted(epoch.tolist()) == shard.tolist()


def test_epochs_and_workers_have_orders_of_their_own():
    stream = Stream({"x": np.arange(100)}, [np.arange(100)] * 2, batch_size=100, seed=0)
    first, second = stream.batch(0)["x"], stream.batch(1)["x"]
    assert (first != second).any(axis=1).all(), "two epochs have the same order"
    assert (first[0] != first[1]).any(), "two workers have the same order"


def test_some_workers_get_what_they_would_get_among_all():
    stream = uneven_stream()
    everyone = stream.batches(3, 5)["x"]
    assert (uneven_stream().batches(3, 5, workers=range(2, 4))["x"] == everyone[:, 2:4]).all()
    assert (stream.batch(3, workers=[1])["x"] == everyone[0, 1:2]).all()


def test_a_share_of_the_examples_is_a_part_of_the_whole_batch():
    share, stream = slice(1, 3), uneven_stream()
    part = stream.batch(3, workers=[1, 2], examples=share)["x"]
    np.testing.assert_array_equal(part, stream.batch(3)["x"][1:3, share])
    whole = FullBatch({"x": np.arange(6)}, [np.arange(4), np.arange(4, 6)])
    np.testing.assert_array_equal(
        whole.batch(0, workers=[1], examples=share)["weight"], whole.batch(0)["weight"][[1], share]
    )


@pytest.mark.medium
def test_threads_see_the_same_batches():
    stream, alone = uneven_stream(), uneven_stream()
    steps = [step % 17 for step in range(400)]
    with ThreadPoolExecutor(8) as pool:
        batches = list(pool.map(stream.batch, steps))
    assert all((b["x"] == alone.batch(s)["x"]).all() for s, b in zip(steps, batches, strict=True))


def test_a_stream_remembers_one_order_of_each_shard():
    stream = uneven_stream(batch_size=50)
    stream.batches(0, 20)
    assert len(stream._orders) == 4


@pytest.mark.parametrize("seed", [0, 2**32 - 1, 2**32, 2**64 - 1])
def test_clients_of_many_rounds_at_once_get_the_permutations_of_numpy(seed):
    shards = np.split(np.arange(400), np.cumsum(3 + np.arange(59) % 7))
    cohort = jd.cohort(60, 12, seed=1)
    stream = jd.data.Stream(
        np.arange(400), shards, batch_size=4, seed=seed, visit=lambda step: cohort(step // 3)
    )

    def find_example(client, position):
        epoch, entry = divmod(position, len(shards[client]))
        return np.random.default_rng((seed, client, epoch)).permutation(shards[client])[entry]

    expected = np.array(
        [
            [[find_example(x, 4 * step + i) for i in range(4)] for x in cohort(np.int32(step // 3))]
            for step in range(7, 18)
        ]
    )
    np.testing.assert_array_equal(stream.batches(7, 11), expected)
    np.testing.assert_array_equal(stream.batches(8, 10, workers=[5, 2]), expected[1:, [5, 2]])
    np.testing.assert_array_equal(stream.batch(9), expected[2])


def test_a_round_shuffles_only_the_clients_that_take_part_and_each_once(monkeypatch):
    shuffled = []
    make = streams.make_generators
    monkeypatch.setattr(
        streams, "make_generators", lambda seed, keys: shuffled.extend(keys) or make(seed, keys)
    )
    cohort = jd.cohort(2000, 10)
    shards = list(np.arange(20_000).reshape(-1, 10))
    stream = jd.data.Stream(
        np.arange(20_000), shards, batch_size=2, visit=lambda step: cohort(step // 5)
    )
    stream.batches(0, 12)
    for step in range(12, 20):
        stream.batch(step)
    assert len(shuffled) == 4 * 10


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"shards": [[0, 1], []]}, "worker 1 is empty.*fewer workers"),
        ({"shards": [], "visit": lambda step: [0]}, "there are none"),
        ({"shards": [[0, 10]]}, "worker 0 has indices from 0 to 10.*from 0 to 9"),
        ({"shards": [[-1, 1]]}, "worker 0 has indices from -1"),
        ({"shards": [[True, False]]}, "worker 0 has shape.*np.flatnonzero"),
        ({"examples": {"x": np.zeros(3), "y": np.zeros(4)}}, "same leading axis"),
        ({"examples": {}}, "one or more arrays"),
        ({"examples": {"x": 1.0}}, "same leading axis"),
        ({"batch_size": 0}, "batch_size=0.*batch_size=32"),
        ({"seed": -3}, "seed=-3"),
    ],
)
def test_a_stream_rejects_with_a_suggested_fix(change, message):
    good = {"examples": {"x": np.arange(10)}, "shards": [[0, 1]], "batch_size": 1, "seed": 0}
    made = good | change
    with pytest.raises(ValueError, match=message):
        Stream(made.pop("examples"), made.pop("shards"), **made)


def test_a_step_before_the_first_is_rejected():
    with pytest.raises(ValueError, match=r"start=-1.*stream.batches\(0, 10\)"):
        uneven_stream().batch(-1)


@pytest.mark.parametrize("size", [0, True, 2.0, "8"])
def test_a_batch_size_that_is_no_count_is_rejected(size):
    with pytest.raises(Refused, match=r"expected one or more examples.*write batch_size=32"):
        Stream({"x": np.arange(4)}, [np.arange(4)], batch_size=size, seed=0)


@pytest.mark.parametrize("workers", [0, True, 2.0])
def test_a_number_of_workers_that_is_no_count_is_rejected_by_a_split(workers):
    with pytest.raises(Refused, match="write workers=1"):
        split.iid(8, workers, seed=0)


def test_numpy_integers_are_accepted_as_counts():
    shards = split.iid(np.int64(8), np.int64(2), seed=np.int64(0))
    assert Stream({"x": np.arange(8)}, shards, batch_size=np.int64(4), seed=0)
