"""An iterator of Grain resumes from the state that a checkpoint holds."""

import json
from unittest import mock

import grain
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs

import jaxdist as jd
from jaxdist.run.identity import batch_digests


class Numbers:
    """A source that notes which examples are read."""

    def __init__(self, name="numbers"):
        self.name, self.reads = name, []

    def __len__(self):
        return 1000

    def __getitem__(self, index):
        self.reads.append(index)
        return np.float32(index)

    def __repr__(self):
        return self.name


def filtered(source):
    examples = grain.MapDataset.source(source).to_iter_dataset(grain.ReadOptions(0, 0))
    return examples.filter(lambda x: x % 5 > 0).batch(4)


def loader(source):
    sampler = grain.samplers.IndexSampler(1000, shard_options=grain.sharding.NoSharding())
    operations, options = [grain.transforms.Batch(4)], grain.ReadOptions(0, 0)
    return grain.DataLoader(
        data_source=source, sampler=sampler, operations=operations, read_options=options
    )


@pytest.mark.parametrize("make", [filtered, loader])
@pytest.mark.parametrize("ahead", [0, 9])
def test_a_new_stream_continues_from_a_state_without_the_earlier_batches(make, ahead):
    first, source = jd.data.from_grain(make(Numbers()), workers=2), Numbers()
    first.batch(69 + ahead)
    state = json.loads(json.dumps(first.get_state(70)))
    second = jd.data.from_grain(make(source), workers=2)
    second.set_state(state)
    np.testing.assert_array_equal(second.batch(70), first.batch(70))
    assert min(source.reads) >= 280
    np.testing.assert_array_equal(second.batch(1), first.batch(1))


def test_each_of_many_processes_gets_back_only_the_state_of_its_own_stream():
    streams = [mock.Mock(**{"get_state.return_value": {"0": index}}) for index in range(12)]
    states = {}
    for index, stream in enumerate(streams):
        with mock.patch("jax.process_index", return_value=index):
            states |= jd.data.ProcessLocal(stream, workers=12).get_state(5)

    for index, stream in enumerate(streams):
        with mock.patch("jax.process_index", return_value=index):
            jd.data.ProcessLocal(stream, workers=12).set_state(states)
        stream.set_state.assert_called_once_with({"0": index})


def test_an_iterator_that_rejects_a_state_reads_from_the_start_and_warns():
    first, second = (jd.data.from_grain(loader(Numbers(name)), workers=2) for name in "ab")
    first.batch(5)
    second.set_state(first.get_state(5))
    with pytest.warns(
        UserWarning, match="rejects its stored state .* reads the 5 earlier batches again"
    ):
        np.testing.assert_array_equal(second.batch(5), first.batch(5))


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.filterwarnings("ignore:steps 31 to 40 have left the model as it was")
def test_a_run_resumes_without_reading_the_earlier_batches(tmp_path, monkeypatch):
    # The comparison of the data with those of the run would read some, for a fixed time.
    monkeypatch.setattr(batch_digests, "MAX_RESUME_SECONDS", 0)

    def train(steps):
        source = Numbers()
        task = jd.tasks.Task(
            init=lambda key: jnp.zeros((), jnp.bfloat16),
            loss_fn=lambda x, batch, key: (batch.mean() + 0 * jnp.float32(x), {}),
            stream=jd.data.from_grain(filtered(source), workers=2),
        )
        algorithm = jd.all_reduce(optax.sgd(0.1))
        experiment = jd.Experiment(
            algorithm=algorithm, task=task, steps=steps, workers=2, writers=()
        )
        jd.train(experiment, tmp_path, verbose=False)
        return source.reads

    train(30)
    reads = train(40)
    assert not {*reads} & {*range(10, 150)}
    assert [line["loss"] for line in runs.lines(tmp_path)] == [2.5 + 5 * step for step in range(40)]


def test_loaders_must_have_all_shards_of_the_data():
    def make_loader(index):
        sampler = grain.samplers.IndexSampler(8, grain.sharding.ShardOptions(index, 2))
        batch = grain.transforms.Batch(4)
        return grain.DataLoader(data_source=range(8), sampler=sampler, operations=[batch])

    with pytest.raises(jd.Refused, match="only 1 of 2 shards"):
        jd.data.from_grain(make_loader(0))
    stream = jd.data.from_grain([make_loader(0), make_loader(1)])
    assert sorted(stream.batch(0).ravel()) == [*range(8)]
