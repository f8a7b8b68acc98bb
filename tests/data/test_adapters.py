"""Streams over Grain, PyTorch loaders and iterables: a run that goes on sees what it would have seen."""

import collections
import copy
import shutil
from types import SimpleNamespace

import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs
from adapter_sources import (
    EXAMPLES,
    ROWS,
    SHARDS,
    STREAMS,
    WORKERS,
    Generator,
    RandomSampler,
    Skipping,
    Stateful,
    X,
    grain_map,
    loader_of,
    rows_of,
)

import jaxdist as jd
from jaxdist.cli import main

pytestmark = pytest.mark.interop

REPEATS_ITS_ORDER = {"hugging face"}  # its repeat() begins the same epoch again


@pytest.fixture(params=STREAMS)
def name(request):
    return request.param


def xs(stream, steps):
    return [stream.batch(step)["x"].tolist() for step in steps]


@pytest.mark.slow
@pytest.mark.essential
def test_a_step_is_the_same_however_it_is_reached(name):
    whole = xs(STREAMS[name](), range(14))
    resumed = STREAMS[name]()
    # As a run asks that goes on at step 6: the first batch to look at, then its own.
    assert xs(resumed, [0, *range(6, 14)]) == [whole[0], *whole[6:]]
    assert xs(resumed, [3, 3, 12, 0, 1, 9]) == [whole[t] for t in (3, 3, 12, 0, 1, 9)]
    assert xs(STREAMS[name](), [9]) == [whole[9]]


def test_each_epoch_shows_each_example_once_in_another_order(name):
    stream = STREAMS[name]()
    assert stream.workers == WORKERS
    batches = [stream.batch(step)["x"] for step in range(12)]
    assert {(x.shape, str(x.dtype)) for x in batches} == {((WORKERS, ROWS // WORKERS), "float32")}
    epochs = [np.concatenate(batches[at : at + 4], axis=1) for at in (0, 4, 8)]
    for epoch in epochs:
        assert sorted(epoch.ravel()) == X.tolist()
    if name not in REPEATS_ITS_ORDER:
        assert not np.array_equal(epochs[0], epochs[1])
        assert not np.array_equal(epochs[1], epochs[2])


@pytest.mark.medium
def test_a_part_of_a_batch_has_the_rows_of_the_whole(name):
    whole, parts = STREAMS[name](), STREAMS[name]()
    for step in range(6):
        rows = whole.batch(step)["x"]
        for workers, examples in (([2, 3], None), ([1], slice(1, 2)), ([3, 0], slice(0, 1))):
            part = parts.batch(step, workers=workers, examples=examples)["x"]
            np.testing.assert_array_equal(part, rows[workers, examples or slice(None)])


class Noting(list):
    """A data set that notes which examples were read."""

    def __init__(self, examples):
        super().__init__(examples)
        self.read = []

    def __getitem__(self, index):
        self.read.append(index)
        return super().__getitem__(index)


def grain_of(examples):
    ordered = grain.MapDataset.source(examples).shuffle(seed=3).repeat()
    return jd.data.from_grain(ordered.batch(ROWS), workers=WORKERS)


def torch_of(examples, **more):
    loader = loader_of(RandomSampler(Generator(0)))
    loader.dataset, loader.collate_fn = examples, np.stack
    vars(loader).update(more)
    return jd.data.from_torch(loader, workers=WORKERS)


@pytest.mark.parametrize("stream_of", [grain_of, torch_of])
def test_of_a_source_with_indices_only_the_examples_of_the_workers_are_read(stream_of):
    examples = Noting(X)
    stream = stream_of(examples)
    assert not stream.reads_all
    examples.read.clear()
    rows = stream.batch(5, workers=[1, 2])
    assert X[examples.read].tolist() == rows.ravel().tolist()
    assert len(examples.read) == 4


def test_a_function_that_may_look_at_the_whole_batch_gets_it():
    """Here it subtracts the mean of the batch."""

    def centred(rows):
        return np.stack(rows) - np.mean(rows)

    in_grain = grain.MapDataset.source(X).repeat().batch(ROWS, batch_fn=centred)
    for stream in (
        torch_of(X, collate_fn=centred),
        jd.data.from_grain(in_grain, workers=WORKERS),
        jd.data.from_grain(in_grain.map(lambda x: x), workers=WORKERS),
    ):
        assert stream.reads_all
        np.testing.assert_array_equal(stream.batch(1, workers=[2]), stream.batch(1)[[2]])


def test_one_source_is_cut_along_its_rows():
    batch = jd.data.from_grain(grain_map(), workers=WORKERS).batch(5)["x"]
    assert batch.ravel().tolist() == grain_map()[5]["x"].tolist()


@pytest.mark.medium
def test_with_a_source_each_a_worker_sees_its_examples_only():
    stream = STREAMS["grain map each"]()
    for worker, shard in enumerate(SHARDS):
        seen = np.concatenate([stream.batch(step)["x"][worker] for step in range(4)])
        assert sorted(seen) == sorted(X[shard])


def test_without_drop_last_a_batch_straddles_epochs_and_with_it_none_does():
    straddling = jd.data.from_torch(loader_of(RandomSampler(Generator(0)), 12), workers=4)
    seen = np.concatenate([straddling.batch(step)["x"].ravel() for step in range(8)])
    assert np.bincount(seen.astype(int)).tolist() == [3] * EXAMPLES
    loader = loader_of(RandomSampler(Generator(0)), 12, drop_last=True)
    dropping = jd.data.from_torch(loader, workers=4)
    for epoch in range(3):
        both = [dropping.batch(2 * epoch + half)["x"].ravel() for half in (0, 1)]
        assert len({*np.concatenate(both)}) == 24


def test_a_skipping_source_does_not_read_what_it_skips():
    source = Skipping()
    stream = jd.data.from_iterable(source, workers=WORKERS)
    stream.batch(0), stream.batch(30)
    assert source.read == [0, 0, 30]  # the second 0 is compared with the first


def test_a_state_is_not_far_from_any_recent_step():
    read = []

    class Counting(Stateful):
        def __next__(self):
            read.append(self.step)
            return super().__next__()

    stream = jd.data.from_iterable(Counting(), workers=WORKERS)
    stream.batch(300)
    read.clear()
    assert stream.batch(260)["x"].ravel().tolist() == rows_of(260).tolist()
    assert read == [256, 257, 258, 259, 260]


def test_the_generator_of_a_loader_is_left_as_it_was():
    random = Generator(5)
    random.random.random()
    before = copy.deepcopy(random).random.random()
    first = xs(jd.data.from_torch(loader_of(RandomSampler(random)), workers=4), range(6))
    assert copy.deepcopy(random).random.random() == before
    assert xs(jd.data.from_torch(loader_of(RandomSampler(random)), workers=4), range(6)) == first


def test_batches_cannot_be_written_to():
    batch = STREAMS["stateful"]().batch(0)
    with pytest.raises(ValueError, match="read-only"):
        batch["x"][0, 0] = 1


class Tensor:
    """As far as the adapter goes, a tensor that NumPy has no type for."""

    dtype = "torch.bfloat16"

    def __init__(self, array):
        self.array = array

    def detach(self):
        return self

    def cpu(self):
        return self

    def numpy(self):
        raise TypeError("Got unsupported ScalarType BFloat16")

    def float(self):
        return SimpleNamespace(numpy=lambda: self.array.astype(np.float32))


def test_bfloat16_loses_no_bit():
    exact = (X / 7).astype(jnp.bfloat16)
    batch = jd.data.from_iterable([Tensor(exact)], workers=4).batch(0)
    assert batch.dtype == jnp.bfloat16
    assert np.array_equal(batch.ravel(), exact)


def test_bfloat16_of_torch_loses_no_bit():
    torch = pytest.importorskip("torch", reason="torch is not installed: the stand-in is tested")
    held = torch.arange(32).div(7).to(torch.bfloat16)
    batch = jd.data.from_iterable([held.requires_grad_()], workers=4).batch(0)
    assert batch.dtype == jnp.bfloat16
    assert np.array_equal(batch.ravel().astype(np.float32), held.detach().float().numpy())


@pytest.fixture(scope="module")
def trainer():
    def loss_fn(params, batch, key):
        return jnp.mean((params - batch["x"]) ** 2), {}

    algorithm = jd.local_sgd(optax.sgd(0.01, momentum=0.9), period=3)
    return jd.execute(algorithm, loss_fn, workers=WORKERS)


@pytest.mark.medium
def test_a_loop_that_resumes_ends_where_the_uninterrupted_ends(name, trainer):
    def loop(state, stream, steps):
        for step in steps:
            state, _ = trainer.step(state, stream.batch(step))
        return state

    whole = loop(trainer.init(0.0), STREAMS[name](), range(10))
    half = loop(trainer.init(0.0), STREAMS[name](), range(5))
    resumed = loop(half, STREAMS[name](), range(5, 10))
    equal = jax.tree.map(np.array_equal, jax.device_get(whole), jax.device_get(resumed))
    assert all(jax.tree.leaves(equal))


CONFIG = '''"""Four workers fit a number, read through an adapter."""

import grain
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd

X = np.arange(32, dtype=np.float32) / 32


def experiment(*, once: int = 0) -> jd.Experiment:
    """Fits a number."""
    examples = grain.MapDataset.source(X).shuffle(seed=0).repeat()
    made = examples.to_iter_dataset().batch(8)
    stream = jd.data.from_grain(made, workers=4)
    if once:
        stream = jd.data.from_iterable((x for x in made), workers=4)
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.1, momentum=0.9)),
        task=jd.tasks.Task(
            init=lambda key: jnp.zeros(()),
            loss_fn=lambda params, batch, key: (jnp.mean((params - batch) ** 2), {}),
            stream=stream,
        ),
        steps=12,
        workers=4,
        save_every=5,
    )
'''


@pytest.mark.slow
@pytest.mark.parametrize("once", [0, 1])
def test_the_shell_resumes_with_a_grain_data_set_and_with_a_generator(tmp_path, capsys, once):
    config, folder = tmp_path / "config.py", tmp_path / "run"
    config.write_text(CONFIG)
    command = ["train", str(config), "--once", str(once), "--workdir", str(folder)]
    assert main.main(command) == 0
    assert ("other batches if it is stopped: a generator" in capsys.readouterr().out) == bool(once)
    whole = [line["loss"] for line in runs.lines(folder)]
    assert len({*whole}) == 12
    # As if it had been killed before its last save: the one of step 10 is there.
    shutil.rmtree(folder / "checkpoints" / "12")
    capsys.readouterr()
    code = main.main(command)
    printed = capsys.readouterr()
    assert code == 0
    assert "step 10 of 12" in printed.out
    assert [line["loss"] for line in runs.lines(folder)] == whole


def test_a_distributed_sampler_inside_a_batch_sampler_shuffles_each_epoch():
    data = pytest.importorskip("torch").utils.data
    sampler = data.DistributedSampler(range(12), num_replicas=1, rank=0)
    loader = data.DataLoader(range(12), batch_sampler=data.BatchSampler(sampler, 12, True))
    stream = jd.data.from_torch(loader, workers=1)
    orders = [stream.batch(epoch)[0].tolist() for epoch in range(3)]
    for epoch, order in enumerate(orders):
        sampler.set_epoch(epoch)
        assert order == list(sampler)


def test_a_batch_may_be_any_mapping():
    """The collators of transformers return a UserDict, which is no pytree."""
    batch = collections.UserDict(tokens=np.arange(4), more=collections.UserDict(mask=np.ones(4)))
    read = jd.data.from_iterable([batch], workers=2).batch(0)
    assert (read["tokens"].tolist(), read["more"]["mask"].shape) == ([[0, 1], [2, 3]], (2, 2))


def make_buckets(*shapes):
    return [np.ones(shape) for shape in shapes]


@pytest.mark.parametrize(
    ("shape", "share", "expected"),
    [
        ((2, 5), {}, (2, 1, 5)),
        ((2, 5), {"workers": [1]}, (1, 1, 5)),
        ((4, 5), {"examples": slice(1)}, (2, 1, 5)),
    ],
)
def test_shapes_may_change_where_every_process_sees_it(shape, share, expected):
    stream = jd.data.from_iterable(make_buckets((4, 3), shape), workers=2)
    stream.batch(0, **share)
    assert stream.batch(1, **share).shape == expected


def test_a_fixed_share_of_the_examples_does_not_drop_those_of_a_larger_batch():
    stream = jd.data.from_iterable(make_buckets((8, 3), (4, 3), (8, 3)), workers=2)
    mapped = jd.data.map_examples(stream, lambda example, rng: example)
    mapped.batch(0)
    mapped.batch(1)  # A run that resumes here chooses its share for the short batch.
    with pytest.raises(jd.Refused, match="have 2 to 4 examples"):
        mapped.batch(2, examples=slice(1))


def test_the_sources_of_workers_must_agree_on_the_shape_of_a_step():
    sources = [make_buckets((2, 3), (2, 5), (2, length)) for length in (6, 7)]
    stream = jd.data.from_iterable(sources)
    assert [stream.batch(step).shape for step in (0, 1)] == [(2, 2, 3), (2, 2, 5)]
    with pytest.raises(jd.Refused, match=r"\(2, 7\) for worker 1: .* one fixed length"):
        stream.batch(2)
    with pytest.raises(jd.Refused, match="reads only a part of each batch; pad"):
        stream.batch(1, workers=[0])
