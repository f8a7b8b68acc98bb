"""A source that is read in order reaches any step, and reads no more batches for it than it must."""

import numpy as np
import pytest

import jaxdist as jd
from jaxdist.data.adapters import reading


class Counter:
    """An iterator whose batch is its position. It counts how many batches it has made."""

    def __init__(self):
        self.position = self.reads = 0

    def __iter__(self):
        return self

    def __next__(self):
        self.position += 1
        self.reads += 1
        return np.full(2, self.position - 1)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Skippable:
    """An iterable with the `skip` and the `epoch` of a data set of Hugging Face."""

    def __init__(self, epoch=0):
        self.epoch = epoch
        self.read = []

    def __iter__(self):
        return self.skip(0)

    def skip(self, count):
        for step in range(count, 100):
            self.read.append(step)
            yield np.full(2, step)


def read(stream, step):
    return stream.batch(step)[0, 0]


def make_stored_reader(source, get_state=Counter.state_dict):
    return reading.Reader(
        lambda: source,
        name="counter",
        get_state=get_state,
        set_state=Counter.load_state_dict,
        is_stored=True,
    )


def test_an_iterator_with_a_state_goes_back_to_the_nearest_one_that_is_kept():
    source = Counter()
    stream = jd.data.from_iterable(source, workers=2)
    assert read(stream, 650) == 650

    # A state is taken every 64 steps. That of step 0 and the latest eight, from step 192 on, are kept.
    for step, reads in [(650, 0), (651, 1), (642, 3), (195, 4), (196, 1), (3, 4), (578, 3)]:
        before = source.reads
        assert read(stream, step) == step
        assert source.reads - before == reads, step
    assert not stream.has_fresh_batches


@pytest.mark.parametrize(("epoch", "expected"), [(0, [0, 5, 6]), (1, [*range(7)])])
def test_a_data_set_skips_the_earlier_batches_unless_that_would_forget_its_epoch(epoch, expected):
    source = Skippable(epoch)
    stream = jd.data.from_iterable(source, workers=2)
    assert [read(stream, 5), read(stream, 6)] == [5, 6]
    assert source.read == expected


def test_a_stored_state_spares_a_new_reader_the_earlier_batches():
    first = make_stored_reader(Counter())
    assert first.stored(0) is None
    first(9)
    assert first.stored(10) == {"step": 10, "state": {"position": 10}}

    source = Counter()
    second = make_stored_reader(source)
    second.restore(first.stored(7))
    assert second(8).tolist() == [8, 8]
    assert source.reads == 2


def test_a_state_that_is_not_json_is_left_out_with_a_warning():
    reader = make_stored_reader(Counter(), get_state=lambda source: {"position": {source.position}})
    reader(3)
    with pytest.warns(UserWarning, match="^counter: the state of the iterator is not JSON"):
        assert reader.stored(3) is None


def test_a_mapped_stream_selects_workers_from_a_stream_that_cannot():
    class Whole:
        workers = 3

        def batch(self, step):
            return step + np.arange(6).reshape(3, 2)

    stream = jd.data.map_examples(Whole(), lambda x, rng: 10 * x)
    assert stream.batch(1, workers=[2, 0]).tolist() == [[50, 60], [10, 20]]
