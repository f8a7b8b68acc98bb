"""Several steps in one call: the same run, and nothing is due inside a call."""

import dataclasses

import jax
import numpy as np
import optax
import pytest
import runs

import jaxdist as jd
from jaxdist.run import batch_loading
from jaxdist.run.config.config_file import read
from jaxdist.run.experiment import trainer_of
from jaxdist.run.loop import call_sizes
from jaxdist.run.loop.call_sizes import choose_cadence


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """40 steps, with an evaluation after every 10 and a checkpoint after every 20."""
    file = runs.small(tmp_path_factory.mktemp("config"))
    return dataclasses.replace(read(file).experiment, save_every=20)


def usual(experiment):
    params = experiment.task.init(jax.random.key(0))
    batch = experiment.task.stream.batch(0)
    return choose_cadence(experiment, trainer_of(experiment), params, batch).steps_per_call


@pytest.mark.medium
def test_the_records_of_a_run_are_the_same_however_many_steps_a_call_takes(made, tmp_path):
    assert usual(made) == 10
    for size in (1, 2, None):
        variant = dataclasses.replace(made, steps_per_call=size)
        jd.train(variant, tmp_path / str(size), log=lambda line: None)
    lines = [dict(line) for line in runs.recorded(tmp_path / "1")]
    assert [line["step"] for line in lines] == [*range(1, 41)]
    for size in (2, None):
        for one_by_one, line in zip(lines, runs.recorded(tmp_path / str(size)), strict=True):
            assert dict(line) == pytest.approx(one_by_one, rel=1e-5)


def test_a_run_that_resumes_anywhere_makes_the_same_calls():
    whole = [call_sizes.steps_of_call(i, begin=0, end=23, size=5) for i in range(7)]
    assert [len(steps) for steps in whole] == [5, 5, 5, 5, 1, 1, 1]
    assert [step for steps in whole for step in steps] == [*range(23)]
    for begin in range(23):
        count, steps = 0, []
        while not steps or steps[-1][-1] < 22:
            steps.append(call_sizes.steps_of_call(count, begin=begin, end=23, size=5))
            count += 1
        assert [step for some in steps for step in some] == [*range(begin, 23)]
        assert [some for some in steps if len(some) > 1] == [
            some for some in whole if len(some) > 1 and some[0] >= begin
        ]


def test_batches_of_a_call_are_those_of_its_steps(made):
    table = jd.tasks.digits(4, batch_size=3).stream
    for stream in (table, made.task.stream):  # the other one has no more than batch(step)
        ((steps, together),) = batch_loading.batches_of(stream, range(5, 8))
        assert steps == range(5, 8)
        for place, step in enumerate(range(5, 8)):
            ((_, alone),) = batch_loading.batches_of(stream, range(step, step + 1))
            for name, rows in together.items():
                np.testing.assert_array_equal(rows[place], alone[name])


def test_a_stream_may_draw_every_batch_into_the_same_array():
    class Refilling:
        workers, x = 2, np.zeros((2, 3))

        def batch(self, step):
            self.x[:] = step
            return self.x

    ((_, together),) = batch_loading.batches_of(Refilling(), range(5, 8))
    assert together[:, 0, 0].tolist() == [5, 6, 7]


@pytest.mark.slow
@pytest.mark.essential
def test_steps_with_batches_of_other_shapes_run_one_by_one(made, tmp_path):
    class Shrinking:
        workers = made.workers

        def batch(self, step):
            batch = made.task.stream.batch(step)
            return batch if step < 13 else jax.tree.map(lambda x: x[:, :-1], batch)

    experiment = dataclasses.replace(made, task=made.task._replace(stream=Shrinking()))
    assert [len(steps) for steps, _ in batch_loading.batches_of(Shrinking(), range(10, 20))] == [
        1
    ] * 10
    jd.train(experiment, tmp_path / "run", log=lambda line: None)
    assert [line["step"] for line in runs.lines(tmp_path / "run")] == [*range(1, 41)]


@pytest.mark.slow
@pytest.mark.essential
def test_long_steps_go_one_by_one(made):
    images = jd.tasks.digits(4)
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.1)), task=images, steps=100, workers=4
    )
    assert usual(experiment) == 100

    def dear(params, batch, key):
        square = jax.numpy.ones((1000, 1000))
        return images.loss_fn(params, batch, key)[0] + (square @ square)[0, 0] * 0, {}

    assert usual(dataclasses.replace(experiment, task=images._replace(loss_fn=dear))) == 1


@pytest.mark.parametrize("changes", [{"save_every": 12}, {"report_every": 7}], ids=str)
def test_nothing_may_be_due_inside_a_call(made, changes):
    (name, every), *_ = changes.items()
    with pytest.raises(jd.Refused, match=f"steps_per_call=10 and {name}={every}: expected"):
        dataclasses.replace(made, steps_per_call=10, **changes)


def waits(x):
    return jax.pure_callback(lambda x: x, x, x, vmap_method="sequential")


def iterates(x):
    return jax.jit(lambda x: jax.lax.while_loop(lambda x: x < 9, lambda x: x + 1, x))(x)


@pytest.mark.parametrize(
    ("rows", "function", "expected"),
    [(10, abs, 10), (2_000_000, abs, 1), (10, waits, 1), (10, iterates, 1)],
)
def test_steps_that_may_be_long_despite_few_flops_go_one_by_one(rows, function, expected):
    stream = jd.data.Stream(np.arange(8), jd.data.split.iid(8, 2, seed=0), batch_size=2, seed=0)
    task = jd.tasks.Task(
        init=lambda key: np.zeros(rows, np.float32),
        loss_fn=lambda table, ids, key: (table[function(ids[0])], {}),
        stream=stream,
    )
    algorithm = jd.all_reduce(optax.sgd(0.1))
    made = jd.Experiment(algorithm=algorithm, task=task, steps=40, workers=2, save_every=10)
    assert usual(made) == expected
