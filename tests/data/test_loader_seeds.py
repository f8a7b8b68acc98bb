"""A DataLoader needs no generator, repeats its augmentations, and gets a warning if a batch is incomplete."""

import random
import threading

import numpy as np
import pytest

import jaxdist as jd

pytestmark = [pytest.mark.interop, pytest.mark.medium]


@pytest.fixture
def torch():
    torch = pytest.importorskip("torch")
    with torch.random.fork_rng(devices=[]):
        yield torch


def read_steps(loader, steps):
    stream = jd.data.from_torch(loader, workers=2)
    examples = np.ravel([stream.batch(step) for step in steps]).tolist()
    stream.close()
    return examples


def test_a_loader_without_a_generator_crosses_epochs_and_resumes(torch):
    loader = torch.utils.data.DataLoader(range(10), 4, shuffle=True, num_workers=1)
    torch.seed()
    examples = read_steps(loader, range(5))
    assert sorted(examples[:10]) == sorted(examples[10:]) == list(range(10))
    assert examples[:10] != examples[10:]
    torch.seed()
    assert read_steps(loader, [4]) == examples[-4:]
    assert loader.sampler.generator is None


def test_workers_with_unseeded_loaders_draw_different_orders(torch):
    loader = torch.utils.data.DataLoader(range(99), 8, shuffle=True)
    first, second = jd.data.from_torch([loader, loader]).batch(0).tolist()
    assert first != second


def test_a_weighted_sampler_takes_the_seed_of_its_loader(torch):
    def read(seed):
        sampler = torch.utils.data.WeightedRandomSampler([0] + [1] * 9, 10)
        generator = torch.Generator().manual_seed(seed)
        return read_steps(
            torch.utils.data.DataLoader(range(10), 8, sampler=sampler, generator=generator), [7]
        )

    assert read(1) == read(1) != read(2)


@pytest.mark.parametrize(
    "options",
    [
        {"shuffle": True},
        {"num_workers": 1, "collate_fn": lambda rows: np.add(rows, random.random())},
    ],
)
def test_order_and_augmentations_follow_the_global_seed(torch, options):
    def read(seed):
        torch.manual_seed(seed)
        return read_steps(torch.utils.data.DataLoader(range(99), 4, **options), [0])

    assert read(1) == read(1) != read(2)


def test_random_augmentations_are_the_same_with_and_without_processes(torch):
    class Noisy(torch.utils.data.Dataset):
        def __len__(self):
            return 8

        def __getitem__(self, index):
            return np.array([torch.rand(()).item(), np.random.mtrand.rand(), random.random()])

    state = random.getstate()
    serial = read_steps(torch.utils.data.DataLoader(Noisy(), 4), [0, 1, 2])
    assert random.getstate() == state
    assert len(set(serial)) == 36
    assert read_steps(torch.utils.data.DataLoader(Noisy(), 4), [2]) == serial[24:]
    assert read_steps(torch.utils.data.DataLoader(Noisy(), 4, num_workers=1), [0, 1, 2]) == serial


def test_one_rank_of_a_distributed_sampler_is_rejected(torch):
    sampler = torch.utils.data.DistributedSampler(range(8), 2, 0)
    with pytest.raises(jd.Refused, match="only 1 of 2 parts"):
        read_steps(torch.utils.data.DataLoader(range(8), 4, sampler=sampler), [0])


@pytest.mark.parametrize("options", [{}, {"num_workers": 1, "persistent_workers": True}])
@pytest.mark.filterwarnings(r"ignore:.*\bfork\(\)")
def test_whole_batches_under_a_global_seed_keep_the_order_of_pytorch_and_resume(torch, options):
    def make_loader():
        torch.manual_seed(0)
        return torch.utils.data.DataLoader(range(10), 4, shuffle=True, drop_last=True, **options)

    loader = make_loader()
    expected = np.ravel([*loader, *loader, *loader]).tolist()
    assert read_steps(make_loader(), range(6)) == expected
    assert read_steps(make_loader(), [0, 5, 3]) == expected[:4] + expected[20:] + expected[12:16]


def test_several_loaders_under_a_global_seed_resume_and_do_not_draw_alike(torch):
    loader = torch.utils.data.DataLoader(range(8), 4, shuffle=True)
    torch.manual_seed(0)
    stream = jd.data.from_torch([loader, loader])
    batches = [stream.batch(step).tolist() for step in range(4)]
    assert jd.data.from_torch([loader, loader]).batch(3).tolist() == batches[3]
    assert [x[0] for x in batches] != [x[1] for x in batches]


def test_only_an_unsharded_iterable_data_set_is_rejected(torch):
    class Unsharded(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(range(8))

    class Constant(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter([7] * 8)

    class Sharded(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(range(torch.utils.data.get_worker_info().id, 8, 2))

    def read(dataset):
        loader = torch.utils.data.DataLoader(
            dataset, 2, num_workers=2, multiprocessing_context="fork"
        )
        return read_steps(loader, range(3))

    assert read(Sharded()) == [0, 2, 1, 3, 4, 6]
    assert read(Constant()) == [7] * 6
    with pytest.raises(jd.Refused, match="every example 2 times"):
        read(Unsharded())


def test_the_error_for_dropped_examples_names_the_collate_function(torch):
    loader = torch.utils.data.DataLoader(range(8), 4, collate_fn=lambda x: np.setdiff1d(x, [5]))
    with pytest.raises(jd.Refused, match="let collate_fn return a row") as error:
        read_steps(loader, [0, 1])
    assert "drop_last" not in str(error.value)


def test_an_evaluation_without_processes_draws_the_same_numbers_in_every_pass(torch):
    loader = torch.utils.data.DataLoader(range(8), 4, collate_fn=lambda _: torch.randn(4))
    batches = jd.tasks.evaluation.batched(loader)
    first = np.ravel(list(batches()))
    assert len(set(first)) == 8
    np.testing.assert_array_equal(np.ravel(list(batches())), first)


def test_a_loader_that_draws_only_in_a_later_batch_is_seeded_too(torch):
    def collate(rows):
        return np.array(rows) + (random.random() if rows[0] else 0.0)

    loader = torch.utils.data.DataLoader(range(8), 4, collate_fn=collate)
    assert read_steps(loader, [0, 1])[4:] == read_steps(loader, [1])

    batches = jd.tasks.evaluation.batched(loader)
    np.testing.assert_array_equal(list(batches()), list(batches()))


def test_an_evaluation_does_not_change_the_order_that_a_global_seed_gives_the_training(torch):
    def make_stream():
        torch.manual_seed(1)
        return jd.data.from_torch(torch.utils.data.DataLoader(range(16), 16, shuffle=True))

    def load_training_batch_meanwhile(rows):
        prefetcher.start()
        prefetcher.join(0.1)
        return np.array(rows)

    expected = make_stream().batch(0)
    stream = make_stream()
    loaded = []
    prefetcher = threading.Thread(target=lambda: loaded.append(stream.batch(0)))
    loader = torch.utils.data.DataLoader(range(2), 2, collate_fn=load_training_batch_meanwhile)
    list(jd.tasks.evaluation.batched(loader)())
    prefetcher.join()
    np.testing.assert_array_equal(loaded[0], expected)


def test_an_evaluation_keeps_the_rest_of_an_iterable_data_set(torch):
    class Examples(list, torch.utils.data.IterableDataset):
        pass

    loader = torch.utils.data.DataLoader(Examples(range(9)), 4, drop_last=True)
    assert [len(batch) for batch in jd.tasks.evaluation.batched(loader)()] == [4, 4, 1]


def test_a_loader_under_a_global_seed_says_when_it_repeats_its_batches(torch):
    torch.manual_seed(0)
    stream = jd.data.from_torch(torch.utils.data.DataLoader(range(8), 4, shuffle=True), workers=2)
    assert "torch.manual_seed, and with the same num_workers" in stream.why_batches_may_differ
