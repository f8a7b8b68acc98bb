"""Sources that cannot repeat their batches continue with fresh ones, and bad ones are rejected."""

from types import SimpleNamespace

import grain
import numpy as np
import pytest
from adapter_sources import EXAMPLES, ROWS, RandomSampler, X, loader_of, rows_of

import jaxdist as jd

pytestmark = pytest.mark.interop


def generator_of_batches():
    return ({"x": rows_of(step)} for step in range(40))


class Unsteady:
    """Shuffles anew at every iteration, as a loader without a seed."""

    def __iter__(self):
        while True:
            yield {"x": np.random.default_rng().permutation(X)[:ROWS]}


class NoIndices:
    """The sampler of a loader over an IterableDataset."""

    def __iter__(self):
        while True:
            yield None


def torch_iterable():
    torch = pytest.importorskip("torch", reason="torch is not installed: the stand-in is tested")

    class Endless(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter([{"x": torch.tensor(x)} for x in X])

    return torch.utils.data.DataLoader(Endless(), batch_size=ROWS)


class IndexlessLoader(SimpleNamespace):
    """A loader over an IterableDataset."""

    def __iter__(self):
        return iter([{"x": X[at : at + ROWS]} for at in range(0, EXAMPLES, ROWS)])


def indexless():
    return IndexlessLoader(
        dataset=None, sampler=NoIndices(), batch_size=ROWS, collate_fn=None, batch_sampler=None
    )


STUCK = {
    "generator": (
        lambda: jd.data.from_iterable(generator_of_batches(), workers=4),
        "fresh batches.*: a generator can be read.*write from_iterable\\(lambda epoch",
    ),
    "torch-like unseeded": (
        lambda: jd.data.from_torch(loader_of(RandomSampler(None)), workers=4),
        "fresh batches.*: its RandomSampler has no generator.*torch.Generator\\(\\).manual_seed\\(0\\)",
    ),
    "torch-like iterable": (
        lambda: jd.data.from_torch(indexless(), workers=4),
        "fresh batches.*: its data set is an IterableDataset.*write a map-style data set",
    ),
    "torch iterable": (
        lambda: jd.data.from_torch(torch_iterable(), workers=4),
        "fresh batches.*: its data set is an IterableDataset.*write a map-style data set",
    ),
}


@pytest.mark.parametrize("stuck", STUCK)
def test_a_source_that_cannot_go_back_continues_with_a_warning(stuck):
    make, message = STUCK[stuck]
    stream = make()
    whole = [stream.batch(step)["x"].tolist() for step in range(9)]  # several epochs
    assert stream.batch(0)["x"].tolist() == whole[0]
    with pytest.warns(jd.ResultWarning, match=message):
        assert stream.batch(3)["x"].shape == (4, 2)
    assert stream.batch(4)["x"].shape == (4, 2)
    if "unseeded" not in stuck:
        assert make().batch(6)["x"].tolist() == whole[6]


def test_a_source_that_reshuffles_says_so_when_it_is_opened_again():
    stream = jd.data.from_iterable(Unsteady(), workers=4)
    for step in range(5):
        stream.batch(step)
    with pytest.warns(jd.ResultWarning, match="starts with another batch.*shuffle it with a seed"):
        assert stream.batch(2)["x"].shape == (4, 2)


def batches(*leaves):
    return jd.data.from_iterable([{"x": leaf} for leaf in leaves], workers=4)


GRAIN = grain.MapDataset.source(X)
TWO = np.zeros((8, 2), np.float32)
BAD = [
    (lambda: batches(TWO).batch(1), "has 1 batches, and step 1 was requested.*repeat"),
    (
        lambda: jd.data.from_grain(GRAIN.batch(8), workers=4).batch(4),
        "has 4 batches, and step 4 was requested.*write .repeat\\(\\) before .batch",
    ),
    (
        lambda: jd.data.from_grain(GRAIN.batch(8).to_iter_dataset(), workers=4).batch(4),
        "has 4 batches, and step 4 was requested",
    ),
    (lambda: batches(TWO[:6]).batch(0), "shape \\(6, 2\\): expected a multiple of 4 rows"),
    (lambda: batches(np.float32(1)).batch(0), "shape \\(\\): expected a multiple"),
    (
        lambda: [s.batch(t, examples=slice(1)) for s in [batches(TWO, TWO[:4])] for t in range(2)],
        "have 1 to 2 examples.*drop_remainder",
    ),
    (
        lambda: [s.batch(t) for s in [batches(TWO, TWO.astype(int))] for t in range(2)],
        "of step 1 is .*int64",
    ),
    (lambda: batches(1.0).batch(0), "batch\\['x'\\] of step 0 is 1.0, a float"),
    (lambda: batches("text").batch(0), "is 'text', a str: expected numeric arrays"),
    (lambda: batches(np.array(["a"] * 8)).batch(0), "a ndarray: expected numeric arrays"),
    (
        lambda: jd.data.from_grain(GRAIN.batch(8).filter(lambda x: False), workers=4).batch(0),
        "the batch of step 0 is None.*filter before",
    ),
    (
        lambda: jd.data.from_iterable(
            [[{"x": TWO}], [{"x": TWO[:4]}]],
        ).batch(0),
        "\\(8, 2\\) for worker 0, and \\(4, 2\\) for worker 1",
    ),
    (
        lambda: jd.data.from_iterable(lambda epoch: [], workers=4).batch(0),
        "epoch 0 of the source has no batch",
    ),
    (lambda: batches(TWO).batch(-1), "batch\\(-1\\)"),
    (lambda: jd.data.from_grain([]), "the list is empty"),
    (lambda: jd.data.from_grain(GRAIN, workers=0), "workers=0"),
    (lambda: jd.data.from_grain([1, 2], workers=2), "is a list: expected a grain.MapDataset"),
    (lambda: jd.data.from_iterable(3, workers=2), "is a int: expected an iterable"),
    (lambda: jd.data.from_torch([1], workers=2), "a list without dataset, sampler, collate_fn"),
    (
        lambda: jd.data.from_torch(loader_of(range(32), None), workers=2),
        "with batch_size=None.*from_iterable\\(loader\\)",
    ),
    (lambda: jd.data.from_torch(loader_of(range(0)), workers=2), "draws no example"),
    (
        lambda: jd.data.from_torch(loader_of(range(4), drop_last=True), workers=2),
        "batch_size=8 with 4 examples",
    ),
]


@pytest.mark.parametrize(("bad", "message"), BAD, ids=[message for _, message in BAD])
def test_bad_sources_are_rejected_by_name(bad, message):
    with pytest.raises(jd.errors.Refused, match=message):
        bad()
