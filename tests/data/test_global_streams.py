"""Streams without workers give global batches, and no batch trains in the other convention."""

import gc
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.data.global_streams import divide_stream

TOKENS = np.arange(60 * 5, dtype=np.int32).reshape(60, 5) % 7
ROWS = np.arange(48, dtype=np.float32)[:, None] * np.ones(3, np.float32)


class OwnStream:
    batch_size = 12

    def __init__(self):
        self.rows_read = 0

    def batch(self, step, *, examples=None):
        rows = np.roll(ROWS, step, 0)[:12][examples or slice(None)]
        self.rows_read += len(rows)
        return rows


def make_grain():
    import grain

    return jd.data.from_grain(grain.MapDataset.source(ROWS).shuffle(seed=0).repeat().batch(12))


def make_torch():
    loader = SimpleNamespace(
        dataset=ROWS, sampler=range(48), batch_size=12, drop_last=False, collate_fn=np.stack
    )
    return jd.data.from_torch(loader)


def add_noise(row, rng):
    return row + rng.random(3, np.float32)


def make_iterable():
    return jd.data.from_iterable(lambda epoch: np.roll(ROWS, epoch, 0).reshape(4, 12, 3))


STREAMS = {
    "arrays": lambda: jd.data.Stream(ROWS, batch_size=12),
    "grain": make_grain,
    "torch": make_torch,
    "iterable": make_iterable,
    "mapped arrays": lambda: jd.data.map_examples(jd.data.Stream(ROWS, batch_size=12), add_noise),
    "mapped iterable": lambda: jd.data.map_examples(make_iterable(), add_noise),
    "own": OwnStream,
    "own without rows": lambda: SimpleNamespace(batch=lambda step: np.roll(ROWS, step, 0)[:12]),
}


def test_each_epoch_of_a_stream_without_shards_has_every_example_once():
    stream = jd.data.Stream({"x": np.arange(10)}, batch_size=4)
    first, second = stream.batches(0, 5)["x"].reshape(2, 10)
    assert stream.workers is None
    assert stream.batch(3)["x"].tolist() == second[2:6].tolist()
    assert sorted(first) == sorted(second) == list(range(10))
    assert first.tolist() != second.tolist()


@pytest.mark.parametrize("name", STREAMS)
def test_a_divided_stream_has_the_rows_of_the_global_one(name):
    stream = STREAMS[name]()
    batches = [np.array(stream.batch(step)) for step in range(6)]
    assert batches[0].shape == (12, 3)

    for selection in {}, {"workers": [1, 2]}, {"workers": [2, 0], "examples": slice(2, 4)}:
        divided = divide_stream(STREAMS[name](), 3)
        assert divided.workers == 3
        for step, batch in enumerate(batches):
            expected = batch.reshape(3, 4, 3)[selection.get("workers", slice(None))]
            expected = expected[:, selection.get("examples", slice(None))]
            np.testing.assert_array_equal(divided.batch(step, **selection), expected)


@pytest.mark.parametrize("name", [x for x in STREAMS if "own" not in x])
def test_a_global_stream_loads_some_of_its_rows(name):
    whole = STREAMS[name]().batch(2)
    np.testing.assert_array_equal(STREAMS[name]().batch(2, examples=slice(3, 9)), whole[3:9])
    with pytest.raises(jd.Refused, match="has global batches; write examples="):
        STREAMS[name]().batch(2, workers=[0])


def test_a_process_reads_only_its_rows_of_a_users_stream():
    stream = OwnStream()
    divide_stream(stream, 3).batch(0, workers=[2, 0], examples=slice(0, 2))
    assert stream.rows_read == 4


def test_time_major_batches_are_divided_along_their_examples():
    batch = {"x": np.arange(24.0).reshape(3, 8), "decay": 0.5}
    stream = jd.data.from_iterable([batch], batch_axes=1)
    np.testing.assert_array_equal(stream.batch(0)["x"], batch["x"])
    assert stream.batch(0)["decay"] == 0.5
    np.testing.assert_array_equal(divide_stream(stream, 2).batch(0)["x"][1], batch["x"][:, 4:])


@pytest.mark.parametrize("element", [ROWS, (ROWS, ROWS)])
def test_a_list_that_may_hold_batches_or_sources_is_rejected(element):
    with pytest.raises(jd.Refused, match=r"write from_iterable\(lambda epoch: batches\)"):
        jd.data.from_iterable([element, element])


def test_a_batch_that_the_workers_cannot_share_is_rejected():
    with pytest.raises(jd.Refused, match=r"5 workers cannot share evenly; write batch_size=15"):
        divide_stream(STREAMS["arrays"](), 5)


def next_token_loss(table, tokens):
    return -jnp.take_along_axis(table[tokens[:, :-1]], tokens[:, 1:, None], -1).mean()


def take_step(batch, **options):
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), next_token_loss, **options)
    return trainer.step(trainer.init(np.zeros((7, 7), np.float32)), batch)


@pytest.mark.parametrize("form", [{}, {"worker_axis": "data"}])
@pytest.mark.parametrize("prepare", [np.asarray, jnp.asarray, lambda x: x[..., 1:] % 5])
@pytest.mark.parametrize(
    "make_stream",
    [
        lambda: jd.data.Stream(TOKENS, jd.data.split.iid(60, 8, seed=0), batch_size=4),
        lambda: jd.data.from_iterable([TOKENS[:32]], workers=8),
    ],
)
def test_a_batch_with_an_axis_of_workers_is_not_taken_for_a_global_one(form, prepare, make_stream):
    stream = make_stream()
    with pytest.raises(jd.Refused, match=r"takes global batches; write jd.data.Stream\("):
        take_step(prepare(stream.batch(0)), **form)


def test_a_global_batch_is_not_taken_for_one_with_an_axis_of_workers():
    stream = jd.data.Stream(TOKENS[:, :, None].repeat(3, -1), batch_size=8)
    with pytest.raises(jd.Refused, match="write worker_axis='data', workers=8"):
        take_step(stream.batch(0), workers=8)


def test_batches_are_known_for_as_long_as_they_exist():
    stream = jd.data.Stream(np.arange(60), jd.data.split.iid(60, 8, seed=0), batch_size=5)
    batches = [stream.batch(step) for step in range(2)]
    del stream
    gc.collect()
    with pytest.raises(jd.Refused, match="takes global batches"):
        take_step(batches[1])

    del batches
    gc.collect()
    assert take_step(TOKENS[:8])[0].step == 1


def test_a_batch_that_was_converted_trains_in_either_form():
    of_workers = jd.data.Stream(TOKENS, jd.data.split.iid(60, 8, seed=0), batch_size=4)
    of_all = jd.data.Stream(TOKENS, batch_size=8)
    assert take_step(of_workers.batch(0).reshape(32, 5))[0].step == 1
    assert take_step(jd.data.shard_batch(of_all.batch(0), 8), workers=8)[0].step == 1


def test_a_batch_whose_shape_is_a_coincidence_can_be_allowed():
    stream = jd.data.Stream(np.arange(60), jd.data.split.iid(60, 8, seed=0), batch_size=5)
    assert stream.batch(0).shape == TOKENS[:8].shape
    state, _ = take_step(TOKENS[:8], allow="batch_form")
    assert jax.device_get(state.step) == 1
