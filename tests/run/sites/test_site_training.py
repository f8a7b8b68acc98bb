"""Several sites that train one model: as a single run would; killed, late, away, back, and new."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from references import inner
from references.absences import diloco_with_absences
from support import joint_jobs
from support.joint_jobs import PERIOD, PROBLEM, decided, returning, stops

import jaxdist as jd
from jaxdist.sites.folder import rounds
from jaxdist.sites.folder.shared_folder import Shared

OUTER = optax.sgd(0.7, momentum=0.9, nesterov=True)
BOTH = range(4)
FIRST = range(2)
SECOND = range(2, 4)


def rate(t):
    return 0.2 * 0.97**t


def diloco():
    return jd.diloco(optax.sgd(rate, momentum=0.5), OUTER, period=PERIOD)


def expected(members):
    """The parameters after some rounds: the workers that take steps in each, and those that take part."""
    reference = partial(
        diloco_with_absences,
        inner=inner.momentum(1.0, 0.5),
        outer=inner.momentum(0.7, 0.9, nesterov=True),
        rate=rate,
        period=PERIOD,
    )
    return reference(PROBLEM, members, np.zeros(2))[-1]


@pytest.fixture
def job(tmp_path, x64, standard_promotion):
    """`job(number, deadline=..., s6=event)` -> a function that trains; the event happens before step 6."""

    def make(number, *, steps, deadline=60, lines=None, algorithm=None, options=(), **events):
        options = dict(options)
        joint = jd.Joint(
            tmp_path / "joint",
            site=number,
            sites=2,
            deadline_seconds=deadline,
            min_sites=1,
            compressor=options.pop("compressor", None),
        )
        at = {int(step[1:]): event for step, event in events.items()}
        made = joint_jobs.experiment(
            algorithm or diloco(), steps=steps, events=at, joint=joint, **options
        )
        return lambda: joint_jobs.train(made, tmp_path / str(number), lines)

    return make


METHODS = {
    "diloco": diloco,
    "block_momentum": lambda: jd.block_momentum(optax.sgd(0.1), period=PERIOD, momentum=0.5),
    "local_sgd": lambda: jd.local_sgd(optax.adam(0.1), period=PERIOD, memory="averaged"),
    "federated": lambda: jd.federated(
        optax.adam(0.1), OUTER, local_steps=PERIOD, correction=jd.fedprox(0.1)
    ),
}


@pytest.mark.medium
@pytest.mark.parametrize("name", sample(METHODS, ["diloco"]))
def test_two_sites_equal_one_run_with_all_workers(tmp_path, job, name):
    options = {"loss_fn": joint_jobs.noisy_loss}
    given = {"steps": 3 * PERIOD, "algorithm": METHODS[name](), "options": options}
    left, right = joint_jobs.together(job(0, **given), job(1, **given))
    whole = joint_jobs.experiment(METHODS[name](), steps=3 * PERIOD, **options)
    np.testing.assert_array_equal(left, right)
    np.testing.assert_allclose(left, joint_jobs.train(whole, tmp_path / "whole"), rtol=1e-12)


@pytest.mark.slow
def test_sites_that_compress_what_they_write_keep_the_same_parameters(tmp_path, job):
    """The killed site writes the same message again, though its rounding is random."""
    steps = 20 * PERIOD
    options = {"compressor": jd.compress.int8(), "save_every": 2 * PERIOD}
    job = partial(job, steps=steps, options=options)

    def killed():
        assert job(1, s10=stops)() is None
        return job(1)()

    left, right = joint_jobs.together(job(0), killed)
    np.testing.assert_array_equal(left, right)
    exact = expected([(BOTH, BOTH)] * 20)
    assert 0 < np.abs(left - exact).max() < 0.01 * np.abs(exact).max()


@pytest.mark.essential
@pytest.mark.slow
def test_training_with_absent_sites_equals_the_reference_recursion(tmp_path, job):
    """Sites are really stopped and started; the recursion knows only who was there."""
    job = partial(job, steps=8 * PERIOD)
    root = tmp_path / "joint"
    lines = []
    # Rounds 1 and 2 have both sites, 3 and 4 only site 0, 5 both, and 6 only site 1. In round 7 site 0 is
    # back, but too late; the last one has both.
    joint_jobs.together(job(0, s6=stops), job(1, s6=stops))
    job(0, deadline=0, lines=lines, s12=stops)()
    back = returning(root, 1, 5)
    joint_jobs.together(job(0, lines=lines, s12=back, s15=stops), job(1, s15=stops))
    job(1, deadline=0, s18=stops)()
    late = decided(root, 7)
    joint_jobs.together(job(0, s20=late, s21=stops), job(1, deadline=0, s21=stops))
    back = returning(root, 0, 8)
    left, right = joint_jobs.together(job(0), job(1, s21=back))
    members = [(x, x) for x in (BOTH, BOTH, FIRST, FIRST, BOTH, SECOND)]
    np.testing.assert_allclose(left, expected([*members, (BOTH, SECOND), (BOTH, BOTH)]), rtol=1e-12)
    np.testing.assert_array_equal(left, right)
    assert [line for line in lines if ": site 1" in line] == [
        "step 9: site 1 is left out until it is back: it did not come within 0 s",
        "step 15: site 1 takes part again",
    ]


@pytest.mark.medium
def test_a_killed_site_repeats_rounds_that_are_over_with_the_same_numbers(job):
    job = partial(job, steps=5 * PERIOD, options={"save_every": 2 * PERIOD})

    def killed():
        # The newest checkpoint is that of step 6, and the others go on from step 9.
        assert job(1, s10=stops)() is None
        return job(1)()

    left, right = joint_jobs.together(job(0), killed)
    np.testing.assert_array_equal(left, right)
    np.testing.assert_allclose(left, expected([(BOTH, BOTH)] * 5), rtol=1e-12)


@pytest.mark.slow
def test_a_site_may_begin_when_the_first_rounds_are_not_stored_any_more(tmp_path, job):
    job = partial(job, steps=12 * PERIOD)
    root = tmp_path / "joint"
    job(0, deadline=0, s30=stops)()
    stored = joint_jobs.stored(root, 0)
    assert len(stored) < 7
    assert rounds.list_decided(Shared(root))[0] > 1
    back = returning(root, 1, 11)
    left, right = joint_jobs.together(job(0, s30=back), job(1))
    np.testing.assert_array_equal(left, right)
    members = [(FIRST, FIRST)] * 10 + [(BOTH, BOTH)] * 2
    np.testing.assert_allclose(left, expected(members), rtol=1e-12)


@pytest.mark.slow
def test_a_site_continues_at_the_step_of_others_that_are_ahead(tmp_path, job):
    """Site 1 takes the steps of round 2 so slowly that round 4 is over when it contributes."""
    job = partial(job, steps=5 * PERIOD)
    root = tmp_path / "joint"
    lines = []
    joint_jobs.together(job(0, s3=stops), job(1, s3=stops))
    late = decided(root, 4)
    back = returning(root, 1, 5)
    joint_jobs.together(job(0, deadline=0, s12=stops), job(1, lines=lines, s5=late, s12=stops))
    left, right = joint_jobs.together(job(0, s12=back), job(1))
    np.testing.assert_array_equal(left, right)
    members = [(BOTH, BOTH), (BOTH, FIRST), (FIRST, FIRST), (FIRST, FIRST), (BOTH, BOTH)]
    np.testing.assert_allclose(left, expected(members), rtol=1e-12)
    assert (
        "the other sites are at step 12: this one continues from there, with their parameters"
        in lines
    )


@pytest.mark.slow
@pytest.mark.parametrize("compressor", [None, jd.compress.int8()], ids=str)
def test_statistics_of_a_model_are_those_of_all_workers(tmp_path, standard_promotion, compressor):
    """Worker w sees only the number w, and the mean of the four is 1.5."""
    numbers = np.arange(4, dtype=np.float32)
    start = {"x": jnp.zeros(3), "stats": {"mean": jnp.zeros(()), "steps": jnp.int32(0)}}

    def loss(params, batch, key):
        return jnp.mean((params["x"] - batch) ** 2), {"stats": {"mean": batch[0], "steps": 7}}

    def trained(job):
        task = jd.tasks.Task(
            init=lambda key: start,
            loss_fn=loss,
            stream=jd.data.Stream(numbers, [[0], [1], [2], [3]], batch_size=1, seed=0),
            mutable="stats",
        )
        joint = jd.Joint(tmp_path / "joint", site=job, sites=2, compressor=compressor)
        given = {"steps": 2 * PERIOD, "workers": 4, "writers": (), "joint": joint}
        made = jd.Experiment(algorithm=diloco(), task=task, **given)
        return jd.train(made, tmp_path / str(job), log=lambda line: None).params

    for params in joint_jobs.together(lambda: trained(0), lambda: trained(1)):
        assert params["stats"] == {"mean": 1.5, "steps": 7}


@pytest.mark.slow
@pytest.mark.optimized
@pytest.mark.parametrize(
    "compressor",
    [
        None,
        jd.compress.int8(),
        jd.compress.error_feedback(jd.compress.chunked_top_k(8, chunk=100, bits=2)),
    ],
    ids=str,
)
def test_workers_of_several_devices_keep_the_parameters_of_the_others(
    tmp_path, standard_promotion, compressor
):
    # XLA rounds the random initial weights differently in each layout, so they are drawn once.
    task = jd.tasks.digits(4, batch_size=8)
    initial = jax.device_get(task.init(jax.random.key(0)))

    def trained(job, axes):
        made = jd.Experiment(
            algorithm=jd.diloco(optax.adam(1e-3), OUTER, period=5),
            task=jd.tasks.digits(4, batch_size=8)._replace(init=lambda key: initial),
            steps=10,
            workers=4,
            writers=(),
            execution=jd.Execution(model_axes=axes),
            joint=jd.Joint(tmp_path / "joint", site=job, sites=2, compressor=compressor),
        )
        params = jd.train(made, tmp_path / str(job), log=lambda line: None).params
        return jax.tree.map(np.asarray, params)

    whole, spread = joint_jobs.together(lambda: trained(0, ()), lambda: trained(1, (("fsdp", 2),)))
    jax.tree.map(np.testing.assert_array_equal, whole, spread)
