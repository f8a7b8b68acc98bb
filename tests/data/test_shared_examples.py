"""The examples that two DataLoaders share are counted for each of PyTorch's samplers."""

import pytest

from jaxdist.data.adapters.loader_overlap import count_shared_examples

pytestmark = pytest.mark.interop


@pytest.mark.parametrize(
    ("make_sampler", "shared"),
    [
        (lambda data, examples: data.RandomSampler(examples), 4),
        (lambda data, examples: data.DistributedSampler(examples, num_replicas=2, rank=1), 4),
        (lambda data, _: data.WeightedRandomSampler([1.0] * 7 + [0.0] * 3, 5), 1),
        (lambda data, _: data.SubsetRandomSampler([0, 7, 9]), 2),
        (lambda data, _: range(9), 3),
        (lambda data, _: iter(range(9)), 0),  # Drawing from it would use it up.
    ],
    ids=["random", "distributed", "weighted", "subset", "range", "iterator"],
)
def test_only_the_examples_that_a_sampler_may_draw_are_shared(make_sampler, shared):
    data = pytest.importorskip("torch.utils.data")
    examples = list(range(10))
    training = data.DataLoader(examples, batch_size=2, sampler=make_sampler(data, examples))
    test = data.DataLoader(data.Subset(data.Subset(examples, range(2, 10)), range(4, 8)))
    assert count_shared_examples([training], test) == shared
