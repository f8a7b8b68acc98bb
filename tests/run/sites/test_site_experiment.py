"""The share of a site: its workers, their batches and their local steps; and what sites cannot train."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from support import joint_jobs
from support.joint_jobs import PERIOD

import jaxdist as jd
from jaxdist.errors import Refused
from jaxdist.run.identity.options import signature
from jaxdist.run.site_experiment import share_of_site, stream_of

OPTIMIZER = optax.sgd(0.1)
OUTER = optax.sgd(0.7)
DILOCO = jd.diloco(OPTIMIZER, OUTER, period=PERIOD)


def joint(tmp_path, job=0, jobs=2, **more):
    return jd.Joint(tmp_path / "joint", site=job, sites=jobs, **more)


class Whole:
    """A stream that can only make the batch of all workers."""

    workers = 4

    def batch(self, step):
        """The step and the number of each worker."""
        return {"x": np.arange(4) + 10 * step}


class Parts(Whole):
    """A stream that reads the rows of some workers, and a part of their examples."""

    def batch(self, step, *, workers=None, examples=None):
        """Each worker has the examples 0 to 5."""
        chosen = range(4) if workers is None else workers
        return {
            "x": np.array([[10 * worker + step] * 6 for worker in chosen])[
                :, examples or slice(None)
            ]
        }


def test_a_site_has_the_batches_of_its_workers():
    mine = range(2, 4)
    assert stream_of(Whole(), mine).batch(3)["x"].tolist() == [32, 33]
    part = stream_of(Parts(), mine)
    assert part.workers == 2
    assert part.batch(1, workers=[1], examples=slice(2))["x"].tolist() == [[31, 31]]
    whole = jd.data.Stream(np.arange(40), jd.data.split.iid(40, 4, seed=0), batch_size=3, seed=0)
    drawn = jd.data.Stream(
        np.arange(40),
        jd.data.split.iid(40, 8, seed=0),
        batch_size=3,
        seed=0,
        visit=jd.cohort(8, 4, 0),
    )
    for stream in (whole, drawn):
        share = stream_of(stream, mine)
        assert isinstance(share, jd.data.Stream)
        np.testing.assert_array_equal(share.batches(5, 9), stream.batches(5, 9)[:, 2:])
        np.testing.assert_array_equal(share.batch(5, workers=[1]), stream.batch(5, workers=[3]))


@pytest.mark.slow
def test_sites_train_together_on_data_that_only_they_have(tmp_path):
    def site(job):
        draw = np.random.default_rng(job)
        examples = {"x": draw.normal(size=(8, 3)).astype(np.float32)}
        parts = [np.arange(4), np.arange(4, 8)]
        mine = jd.data.Stream(examples, parts, batch_size=2, seed=0)
        task = jd.tasks.Task(
            init=lambda key: jnp.zeros(3),
            loss_fn=lambda x, batch, key: (jnp.mean((batch["x"] - x[None]) ** 2), {}),
            stream=jd.data.ProcessLocal(mine, workers=4),
        )
        place = joint(tmp_path, job=job)
        made = jd.Experiment(
            algorithm=DILOCO, task=task, steps=PERIOD, workers=4, writers=(), joint=place
        )
        return lambda: joint_jobs.train(made, tmp_path / str(job))

    left, right = joint_jobs.together(site(0), site(1))
    assert np.abs(left).min() > 0
    np.testing.assert_array_equal(left, right)


def test_each_worker_keeps_its_examples_for_evaluation(tmp_path):
    rows = np.arange(4)[:, None] * np.ones((4, 5))
    evaluation = jd.tasks.Evaluation(
        batches=lambda: [rows], measure=lambda *_: {}, compute=dict, per_worker=True
    )
    made = joint_jobs.experiment(DILOCO, steps=PERIOD)
    task = made.task._replace(evaluations={"site": evaluation})
    whole = jd.Experiment(
        algorithm=DILOCO, task=task, steps=PERIOD, workers=4, joint=joint(tmp_path, job=1)
    )
    share = share_of_site(whole)
    assert (share.workers, share.joint.workers) == (2, 4)
    assert share_of_site(share) is share
    (batch,) = share.task.evaluations["site"].batches()
    assert batch[:, 0].tolist() == [2, 3]


@pytest.mark.parametrize(
    ("algorithm", "more", "message"),
    [
        (jd.all_reduce(OPTIMIZER), {}, "whose workers meet only at outer steps; write jd.diloco"),
        (jd.gossip(OPTIMIZER, jd.topology.ring(4)), {}, "whose workers meet only at outer steps"),
        (jd.local_sgd(OPTIMIZER, period=PERIOD, start=5), {}, "without compressor, start"),
        (
            jd.diloco(OPTIMIZER, OUTER, period=PERIOD, compressor=jd.compress.int8()),
            {},
            "without compressor",
        ),
        (
            jd.federated(OPTIMIZER, local_steps=PERIOD, correction=jd.scaffold()),
            {},
            "meet only at outer",
        ),
        (jd.block_momentum(OPTIMIZER, period=PERIOD), {}, "meet only at outer"),
        (jd.faulty(DILOCO, jd.faults.workers_lost([1])), {}, "jd.faulty"),
        (
            jd.local_sgd(OPTIMIZER, period=PERIOD),
            {"compressor": jd.compress.int8()},
            r"sends parameters and not their changes: expected no compressor; write jd.diloco",
        ),
        (
            DILOCO,
            {"steps": 10},
            "steps=10 is not a multiple of period=3.*; write steps=9 or steps=12",
        ),
        (DILOCO, {"jobs": 3}, "workers=4 cannot be divided evenly among sites=3; write workers=6"),
        (DILOCO, {"steps_per_call": 2, "save_every": 6}, "write steps_per_call=1"),
        (DILOCO, {"execution": jd.Execution(clock=jd.clock.constant(4))}, "leave out clock"),
        (DILOCO, {"joint": "gs://bucket"}, "joint='gs://bucket': expected the place of this site"),
    ],
)
def test_experiments_that_sites_cannot_train_together_are_rejected(
    tmp_path, algorithm, more, message
):
    more = dict(more)
    place = joint(tmp_path, jobs=more.pop("jobs", 2), compressor=more.pop("compressor", None))
    with pytest.raises(Refused, match=message):
        joint_jobs.experiment(algorithm, **{"steps": 2 * PERIOD, "joint": place, **more})


@pytest.mark.medium
def test_another_experiment_in_the_folder_of_the_sites_is_rejected(tmp_path):
    """By one line, and before the run's folder is written."""
    first = joint_jobs.experiment(DILOCO, steps=PERIOD, joint=joint(tmp_path, initial_sites=1))
    joint_jobs.train(first, tmp_path / "0")
    others = [
        ({"steps": 2 * PERIOD}, "steps=3 there and 6 here"),
        ({"seed": 1}, "seed=0 there and 1 here"),
        ({"joint": joint(tmp_path, job=1, jobs=4)}, "sites=2 there and 4 here"),
        (
            {"algorithm": jd.diloco(optax.sgd(0.3), OUTER, period=PERIOD)},
            r"numbers in the optimizers of JAX.*=\[-0.7, -0.1, .* there and \[-0.7, -0.3, .* here",
        ),
        (
            {"algorithm": jd.diloco(OUTER, OPTIMIZER, period=PERIOD)},
            "another formula or hyperparameter in the local optimizer, another .* outer optimizer",
        ),
    ]
    for changed, message in others:
        given = {
            "algorithm": DILOCO,
            "steps": PERIOD,
            "joint": joint(tmp_path, job=1, initial_sites=1),
            **changed,
        }
        with pytest.raises(Refused, match=message) as refused:
            joint_jobs.train(joint_jobs.experiment(**given), tmp_path / "1")
        assert "\n" not in str(refused.value)
        assert not (tmp_path / "1").exists()


def test_a_sweep_of_sites_is_rejected(tmp_path):
    def experiment(*, seed=0):
        return joint_jobs.experiment(DILOCO, steps=PERIOD, seed=seed, joint=joint(tmp_path))

    with pytest.raises(Refused, match="its runs would meet in one folder"):
        jd.sweep(experiment, tmp_path / "sweep", seeds=2)


def test_a_run_resumes_with_another_deadline_and_another_folder(tmp_path):
    runs = [
        joint_jobs.experiment(DILOCO, steps=PERIOD, joint=joint(folder, deadline_seconds=seconds))
        for folder, seconds in ((tmp_path / "a", 1), (tmp_path / "b", 2))
    ]
    assert signature(runs[0]) == signature(runs[1])
    other = joint_jobs.experiment(DILOCO, steps=PERIOD, joint=joint(tmp_path, job=1))
    assert signature(other)["joint"] == {"job": 1, "jobs": 2}
