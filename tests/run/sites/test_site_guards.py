"""Sites with a robust aggregator, a bound on their messages, or personal entries."""

import dataclasses
from functools import partial

import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs
from references import REFERENCES, inner, personal, robust
from support import joint_jobs
from support.joint_jobs import PERIOD, PROBLEM, WORKERS

import jaxdist as jd
from jaxdist.sites.exchange.message_programs import Message
from jaxdist.sites.folder.shared_folder import Shared

SGD = optax.sgd(0.1)
STEPS = 3 * PERIOD
pytestmark = pytest.mark.usefixtures("x64", "standard_promotion")


def job(root, number, algorithm, *, jobs=2, steps=STEPS, events=(), **options):
    joint = jd.Joint(root / "joint", site=number, sites=jobs, **options)
    made = joint_jobs.experiment(algorithm, steps=steps, joint=joint, events=events)
    return lambda: joint_jobs.train(made, root / str(number))


def diloco(reducer):
    return jd.diloco(SGD, optax.sgd(1.0), period=PERIOD, reducer=reducer)


@pytest.mark.essential
@pytest.mark.slow
@pytest.mark.parametrize(("aggregator", "given"), [("centered_clipping", (0.2, 2)), ("krum", (1,))])
def test_sites_of_one_worker_take_the_robust_steps_of_one_run(tmp_path, aggregator, given):
    algorithm = diloco(getattr(jd.robust, aggregator)(*given))
    ends = joint_jobs.together(*(job(tmp_path, j, algorithm, jobs=WORKERS) for j in range(WORKERS)))
    aggregators = {
        "inner": inner.sgd(0.1),
        "outer": inner.sgd(1.0),
        "mean": robust.reducer(aggregator, *given),
    }
    reference = REFERENCES["diloco"](PROBLEM, STEPS, np.zeros(2), period=PERIOD, **aggregators)
    np.testing.assert_allclose(ends, [reference.readout[-1]] * WORKERS, rtol=1e-10)


@pytest.mark.slow
def test_a_site_that_comes_late_follows_the_robust_steps(tmp_path):
    site = partial(job, tmp_path, algorithm=diloco(jd.robust.centered_clipping(0.2)), min_sites=1)
    assert site(0, deadline_seconds=0, events={2 * PERIOD + 1: joint_jobs.stops})() is None
    left, right = joint_jobs.together(site(0), site(1))
    np.testing.assert_array_equal(left, right)


BOUNDED = {
    "clip": jd.federated(SGD, local_steps=PERIOD, clip=0.5),
    "centered_clipping": diloco(jd.robust.centered_clipping(0.5)),
}


@pytest.mark.parametrize(
    ("name", "lie"),
    [
        pytest.param("clip", 1e9, marks=pytest.mark.medium),
        pytest.param("clip", np.inf, marks=pytest.mark.slow),
        pytest.param("centered_clipping", 1e9, marks=pytest.mark.slow),
    ],
)
def test_an_outlier_update_moves_the_model_no_further_than_its_bound(tmp_path, name, lie):
    """The test writes the message of site 1 itself."""

    def trained(root, value):
        def writes():
            joint_jobs.write(Shared(root / "joint"), 1, 1, Message(jnp.full(2, value), []))

        return job(root, 0, BOUNDED[name], steps=PERIOD, events={1: writes})()

    moved = trained(tmp_path / "lie", lie) - trained(tmp_path / "zeros", 0.0)
    assert np.linalg.norm(moved) == pytest.approx(0.5 / 2 * (lie < np.inf), abs=1e-12)


@pytest.mark.medium
def test_a_site_with_another_aggregator_is_rejected(tmp_path):
    site = partial(job, tmp_path, steps=PERIOD, initial_sites=1)
    site(0, diloco(jd.robust.centered_clipping(1.0)))()
    with pytest.raises(
        jd.Refused, match=r"reducer='centered_clipping\(1.0, 1\)' there and 'None' here"
    ):
        site(1, diloco(None))()


def test_too_few_sites_for_an_aggregator_are_rejected_also_in_a_quorum(tmp_path):
    with pytest.raises(jd.Refused, match="at least 3 sites, and there are 2"):
        job(tmp_path, 0, diloco(jd.robust.trimmed_mean(1)))
    with pytest.raises(
        jd.Refused, match="at least 3 sites in a round, and quorum=2; write quorum=3"
    ):
        job(tmp_path, 0, diloco(jd.robust.trimmed_mean(1)), jobs=4, quorum=2)


@pytest.mark.slow
@pytest.mark.essential
def test_heads_stay_with_their_sites(tmp_path):
    def loss(x, batch, key):
        return joint_jobs.loss(jnp.concatenate([x["body"], x["head"]]), batch, key)

    def train(number):
        joint = jd.Joint(tmp_path / "joint", site=number, sites=2)
        made = joint_jobs.experiment(diloco(None), steps=STEPS, joint=joint, loss_fn=loss)
        start = {"body": jnp.zeros(1), "head": jnp.zeros(1)}
        task = made.task._replace(
            init=lambda key: start, personal=["head"], metadata={"workers": [*"abcd"]}
        )
        jd.train(
            dataclasses.replace(made, task=task), tmp_path / str(number), log=lambda line: None
        )

    joint_jobs.together(lambda: train(0), lambda: train(1))
    aggregators = {"inner": inner.sgd(0.1), "outer": inner.sgd(1.0)}
    reference = personal.diloco(PROBLEM, STEPS, np.zeros(2), period=PERIOD, head=1, **aggregators)
    models = [
        jd.load_model(tmp_path / str(i // 2), worker=name).params for i, name in enumerate("abcd")
    ]
    np.testing.assert_allclose(
        [[*x["body"], *x["head"]] for x in models], reference.points[-1], rtol=1e-10
    )
    assert runs.lines(tmp_path / "0")[-1]["outer_bytes_written"] == 8
