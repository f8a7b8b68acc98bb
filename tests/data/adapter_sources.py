"""Sources for the tests of the adapters: real ones, and stand-ins with the same attributes."""

import copy
from types import SimpleNamespace

import grain
import numpy as np
import pytest

import jaxdist as jd

WORKERS, ROWS, EXAMPLES = 4, 8, 32  # two examples a worker and step, four steps an epoch
X = np.arange(EXAMPLES, dtype=np.float32)


class Generator:
    """As far as samplers and the adapter go, torch.Generator."""

    def __init__(self, seed):
        self.manual_seed(seed)

    def manual_seed(self, seed):
        self.seed, self.random = seed, np.random.default_rng(seed)

    def initial_seed(self):
        return self.seed

    def get_state(self):
        return self.seed, copy.deepcopy(self.random)

    def set_state(self, state):
        self.seed, self.random = state


class RandomSampler:
    """A new order at each iteration, by a generator; None: by chance."""

    def __init__(self, generator):
        self.generator = generator

    def __iter__(self):
        random = self.generator.random if self.generator else np.random.default_rng()
        return iter(random.permutation(EXAMPLES).tolist())


class EpochSampler:
    """A new order after each `set_epoch`, of the indices of one worker of several."""

    def __init__(self, rank, of):
        self.rank, self.of, self.epoch = rank, of, 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        order = np.random.default_rng(self.epoch).permutation(EXAMPLES)
        return iter(order[self.rank :: self.of].tolist())


def loader_of(sampler, batch_size=ROWS, drop_last=False, **more):
    """What a loader has, and what it does if it is iterated over."""

    class Loader(SimpleNamespace):
        def __iter__(self):
            drawn = list(self.sampler)
            for at in range(0, len(drawn), batch_size):
                yield {"x": X[drawn[at : at + batch_size]]}

    def collate(examples):
        return {"x": np.stack([e["x"] for e in examples])}

    return Loader(
        dataset=[{"x": x} for x in X],
        sampler=sampler,
        batch_size=batch_size,
        drop_last=drop_last,
        collate_fn=collate,
        **more,
    )


class Skipping:
    """An iterable that can skip, and count what was read of it."""

    def __init__(self, first=0, read=None):
        self.first, self.read = first, [] if read is None else read

    def skip(self, steps):
        return Skipping(self.first + steps, self.read)

    def __iter__(self):
        for step in range(self.first, 40):
            self.read.append(step)
            yield {"x": rows_of(step)}


class Stateful:
    """An iterator that can be taken back to a state."""

    def __init__(self):
        self.step = 0

    def __iter__(self):
        return self

    def __next__(self):
        self.step += 1
        return {"x": rows_of(self.step - 1)}

    def state_dict(self):
        return {"step": self.step}

    def load_state_dict(self, state):
        self.step = state["step"]


def shuffled(epoch):
    return np.random.default_rng((0, epoch)).permutation(X).reshape(-1, ROWS)


def rows_of(step):
    return shuffled(step // 4)[step % 4]


def by_epoch(epoch):
    return [{"x": rows} for rows in shuffled(epoch)]


def grain_map(indices=None, rows=ROWS):
    examples = [{"x": x} for x in (X if indices is None else X[indices])]
    return grain.MapDataset.source(examples).shuffle(seed=3).repeat().batch(rows)


def grain_iter():
    windows = grain.experimental.WindowShuffleIterDataset
    examples = grain.MapDataset.source([{"x": x} for x in X]).repeat().to_iter_dataset()
    return windows(examples, window_size=EXAMPLES, seed=1).batch(ROWS)


def grain_loader():
    sampler = grain.samplers.IndexSampler(EXAMPLES, shuffle=True, seed=0)
    operations = [grain.transforms.Batch(ROWS)]
    source = [{"x": x} for x in X]
    return grain.DataLoader(data_source=source, sampler=sampler, operations=operations)


def torch_seeded():
    torch = pytest.importorskip("torch", reason="torch is not installed: the stand-in is tested")
    data = torch.utils.data
    examples = [{"x": torch.tensor(x)} for x in X]
    seeded = torch.Generator().manual_seed(0)
    return data.DataLoader(examples, batch_size=ROWS, shuffle=True, generator=seeded)


def torch_distributed():
    torch = pytest.importorskip("torch", reason="torch is not installed: the stand-in is tested")
    data = torch.utils.data
    examples = [{"x": torch.tensor(x)} for x in X]
    each = []
    for rank in range(WORKERS):
        sampler = data.distributed.DistributedSampler(examples, num_replicas=WORKERS, rank=rank)
        each.append(data.DataLoader(examples, batch_size=ROWS // WORKERS, sampler=sampler))
    return each


def torch_batch_sampler():
    torch = pytest.importorskip("torch", reason="torch is not installed: the stand-in is tested")
    data = torch.utils.data
    examples = [{"x": torch.tensor(x)} for x in X]
    drawn = data.RandomSampler(examples, generator=torch.Generator().manual_seed(7))
    return data.DataLoader(examples, batch_sampler=data.BatchSampler(drawn, ROWS, True))


def hf_iterable():
    datasets = pytest.importorskip("datasets", reason="datasets is not installed: as above")
    made = datasets.Dataset.from_dict({"x": X}).to_iterable_dataset(num_shards=4)
    made = made.shuffle(seed=1, buffer_size=6).repeat(None)
    return made.with_format("numpy").batch(ROWS, drop_last_batch=True)


def hf_map():
    datasets = pytest.importorskip("datasets", reason="datasets is not installed: as above")
    examples = datasets.Dataset.from_dict({"x": X}).with_format("numpy")
    return grain.MapDataset.source(examples).shuffle(seed=3).repeat().batch(ROWS)


def hf_by_epoch():
    datasets = pytest.importorskip("datasets", reason="datasets is not installed: as above")
    made = datasets.Dataset.from_dict({"x": X}).to_iterable_dataset(num_shards=4)

    def epoch_of(epoch):
        mixed = made.shuffle(seed=epoch, buffer_size=6)
        return mixed.with_format("numpy").batch(ROWS, drop_last_batch=True)

    return epoch_of


SHARDS = jd.data.split.iid(EXAMPLES, WORKERS, seed=0)

# Each makes its stream from nothing, as another process would.
STREAMS = {
    "grain map": lambda: jd.data.from_grain(grain_map(), workers=WORKERS),
    "grain map each": lambda: jd.data.from_grain([grain_map(s, ROWS // WORKERS) for s in SHARDS]),
    "grain iter": lambda: jd.data.from_grain(grain_iter(), workers=WORKERS),
    "grain loader": lambda: jd.data.from_grain(grain_loader(), workers=WORKERS),
    "torch-like seeded": lambda: jd.data.from_torch(
        loader_of(RandomSampler(Generator(0))), workers=WORKERS
    ),
    "torch-like each": lambda: jd.data.from_torch(
        [loader_of(EpochSampler(rank, WORKERS), ROWS // WORKERS) for rank in range(WORKERS)]
    ),
    "torch seeded": lambda: jd.data.from_torch(torch_seeded(), workers=WORKERS),
    "torch each": lambda: jd.data.from_torch(torch_distributed()),
    "torch batch sampler": lambda: jd.data.from_torch(torch_batch_sampler(), workers=WORKERS),
    "by epoch": lambda: jd.data.from_iterable(by_epoch, workers=WORKERS),
    "skipping": lambda: jd.data.from_iterable(Skipping(), workers=WORKERS),
    "stateful": lambda: jd.data.from_iterable(Stateful(), workers=WORKERS),
    "list": lambda: jd.data.from_iterable(
        [batch for epoch in range(5) for batch in by_epoch(epoch)], workers=WORKERS
    ),
    "hugging face": lambda: jd.data.from_iterable(hf_iterable(), workers=WORKERS),
    "hugging face by index": lambda: jd.data.from_grain(hf_map(), workers=WORKERS),
    "hugging face by epoch": lambda: jd.data.from_iterable(hf_by_epoch(), workers=WORKERS),
}
