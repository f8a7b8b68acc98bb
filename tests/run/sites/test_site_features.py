"""Sites with a key, an EMA, more steps, shared statistics, or an optimizer that holds NaN."""

import dataclasses
import json
import math

import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs
from flax import nnx
from references import inner
from references.absences import diloco_with_absences
from support import joint_jobs
from support.joint_jobs import PERIOD, PROBLEM, stops

import jaxdist as jd
from jaxdist.cli import status
from jaxdist.run.experiment import trainer_of
from jaxdist.run.site_experiment import share_of_site
from jaxdist.run.sites import sites_table
from jaxdist.sites import checks, sealing
from jaxdist.sites.exchange.message_programs import Message
from jaxdist.sites.exchange.outer_programs import OuterPrograms
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.sites.folder import agreement, fact_checks
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.utils import policies

pytestmark = pytest.mark.usefixtures("x64", "standard_promotion")
BOTH = range(4)
FIRST = range(2)
ALGORITHM = jd.diloco(optax.sgd(0.1), optax.sgd(0.7), period=PERIOD)


def site(root, number, count, events=(), *, algorithm=ALGORITHM, lines=None, **options):
    joint = jd.Joint(root / "joint", site=number, sites=2, min_sites=1, **options)
    made = joint_jobs.experiment(algorithm, steps=count * PERIOD, joint=joint, events=events)
    return lambda: joint_jobs.train(made, root / str(number), lines)


def expected(members):
    """The outer parameters after each round."""
    given = {"inner": inner.sgd(1.0), "outer": inner.sgd(0.7), "rate": lambda t: 0.1}
    return diloco_with_absences(PROBLEM, members, np.zeros(2), period=PERIOD, **given)


@pytest.mark.essential
@pytest.mark.slow
def test_sealed_sites_ignore_a_forged_message_and_leave_nothing_to_read(tmp_path, capsys):
    root = tmp_path / "joint"
    file = tmp_path / "sites.key"
    lines = []
    file.write_text(sealing.new_key())

    def forges():
        joint_jobs.write(Shared(root), 1, 1, Message(jnp.full(2, 1e6), []))

    first = site(tmp_path, 0, 2, {1: forges}, key_file=file, deadline_seconds=0, lines=lines)()
    np.testing.assert_allclose(first, expected([(FIRST, FIRST)] * 2)[-1], rtol=1e-12)
    assert sum("the message of site 1 for round 1 is ignored" in line for line in lines) == 1
    with pytest.raises(jd.Refused, match="is sealed, and no key was given"):
        site(tmp_path, 1, 2)()
    assert not (tmp_path / "1").exists()
    np.testing.assert_array_equal(site(tmp_path, 1, 2, key_file=file)(), first)
    shared = b"".join(x.read_bytes() for x in root.rglob("*") if x.is_file())
    assert not [x for x in (first.tobytes(), b"diloco", b"float64", b"totals") if x in shared]
    key = sealing.read_key(file)
    every = b"".join(x.read_bytes() for x in tmp_path.glob("*/**/*") if x.is_file())
    assert not [x for x in (key, key.hex().encode()) if x in every]
    status.run(tmp_path / "0", json=True)
    assert [x["ignored"] for x in json.loads(capsys.readouterr().out)["jobs"]["parts"]] == [0, 1]
    assert "write --key-file FILE" in sites_table.read_status(root)["error"]


@pytest.mark.slow
def test_a_site_that_has_waited_writes_its_damaged_message_again(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "jaxdist.sites.protocol.open_round.QUIET_SECONDS", runs.crowd()
    )  # much longer than the writing takes
    root = tmp_path / "joint"
    lines = []

    def damages():
        runs.until(lambda: joint_jobs.has_message(root, 1, 1))
        joint_jobs.damage(joint_jobs.files_of(root, 1, 1)[-1])
        runs.until(lambda: any("waiting for site 0" in line for line in lines))

    both = site(tmp_path, 0, 2, {1: damages}), site(tmp_path, 1, 2, lines=lines)
    for params in joint_jobs.together(*both):
        np.testing.assert_allclose(params, expected([(BOTH, BOTH)] * 2)[-1], rtol=1e-12)
    assert sum("writes its message again" in line for line in lines) == 1


@pytest.mark.slow
@pytest.mark.parametrize("decay", [0.8, lambda step: step / 16], ids=["number", "schedule"])
def test_an_extended_training_has_one_ema_though_a_site_has_missed_rounds(tmp_path, decay):
    root = tmp_path / "joint"
    given = {"algorithm": jd.averaged(ALGORITHM, decay=decay)}
    joint_jobs.together(*(site(tmp_path, number, 1, **given) for number in (0, 1)))
    assert site(tmp_path, 0, 4, {3 * PERIOD: stops}, deadline_seconds=0, **given)() is None
    with pytest.raises(jd.Refused, match="has 12 steps now, and this site 6: write steps=12"):
        site(tmp_path, 1, 2, **given)()
    back = {3 * PERIOD: joint_jobs.returning(root, 1, 4)}
    left, right = joint_jobs.together(
        site(tmp_path, 0, 4, back, **given), site(tmp_path, 1, 4, **given)
    )
    outer = [np.zeros(2), *expected([(x, x) for x in (BOTH, FIRST, FIRST, BOTH)])]
    average = 0.0
    for step in range(1, 4 * PERIOD + 1):
        factor = decay(step - 1) if callable(decay) else decay
        average = factor * average + (1 - factor) * outer[step // PERIOD]
    np.testing.assert_allclose(left, average, rtol=1e-12)
    np.testing.assert_array_equal(left, right)


def test_only_a_site_of_the_training_extends_it_and_its_schedules(tmp_path):
    short, long = ({"steps": n, "seed": 0, f"{policies.NUMBERS} of A": [float(n)]} for n in (1, 2))
    fact_checks.record(tmp_path, short | {"norm": 1.0})
    with pytest.raises(jd.Refused, match="steps=1 there and 2 here"):
        fact_checks.record(tmp_path, long)
    with pytest.raises(jd.Refused, match=r"\(seed=0 there and 1 here\)"):
        fact_checks.record(tmp_path, {**long, "seed": 1}, is_member=True)
    fact_checks.record(tmp_path, long, is_member=True)
    assert fact_checks.check(tmp_path, long)["norm"] == 1.0


@pytest.mark.medium
def test_a_schedule_free_optimizer_fits_its_own_record_and_that_of_a_release(tmp_path):
    optimizer = optax.contrib.schedule_free_sgd(0.1)
    given = {
        "algorithm": jd.diloco(optimizer, optax.sgd(1.0), period=PERIOD),
        "deadline_seconds": 0,
    }
    site(tmp_path, 0, 1, **given)()
    facts = agreement.read(tmp_path / "joint")
    (name,) = (x for x in facts if x.startswith(policies.NUMBERS))
    fact_checks.record(tmp_path / "old", {name: [*facts[name][::-1], math.nan]})
    fact_checks.check(tmp_path / "old", {name: facts[name]})


@pytest.mark.slow
def test_evaluated_parameters_are_the_same_at_all_sites_or_an_error_says_how(tmp_path):
    def algorithm(**memory):
        local = jd.local_sgd(optax.contrib.schedule_free_sgd(0.1), period=PERIOD, **memory)
        return jd.with_eval_params(local, optax.contrib.schedule_free_eval_params)

    with pytest.raises(jd.Refused, match='memory="averaged"'):
        checks.check_common_model(jd.Joint(tmp_path, site=0, sites=2), algorithm())
    given = {"algorithm": algorithm(memory="averaged"), "lines": []}
    left, right = joint_jobs.together(*(site(tmp_path, number, 2, **given) for number in (0, 1)))
    np.testing.assert_array_equal(left, right)
    assert not [line for line in given["lines"] if line.startswith("warning")]


def test_a_median_needs_three_sites_and_its_quorum_in_every_round():
    algorithm = jd.diloco(optax.sgd(0.1), optax.sgd(1.0), period=1, reducer=jd.robust.median())
    joints = [jd.Joint("shared", site=0, sites=4, quorum=x) for x in (None, 2, 4)]
    assert [checks.choose_min_sites(x, algorithm.outer_step, {}) for x in joints] == [4, 3, 4]
    with pytest.raises(jd.Refused, match="write min_sites=3"):
        joint_jobs.experiment(algorithm, steps=1, joint=dataclasses.replace(joints[0], min_sites=2))
    with pytest.raises(jd.Refused, match="use three"):
        checks.check_common_model(jd.Joint("shared", site=0, sites=2), algorithm)


class Masked(nnx.Module):
    """A model with a statistic, and masks whose means are not finite."""

    def __init__(self):
        self.w = nnx.Param(jnp.zeros(()))
        self.mean = nnx.BatchStat(jnp.zeros(()))
        self.mask = nnx.Variable(jnp.float32([0, -np.inf, np.finfo(np.float32).min]))


def stepped(algorithm, task, workers):
    """The readouts of two sites after one round, which they exchange in memory."""
    sites = []
    for job in (0, 1):
        joint = jd.Joint("unused", site=job, sites=2)
        made = jd.Experiment(algorithm=algorithm, task=task, steps=2, workers=workers, joint=joint)
        sites.append(share_of_site(made))
    trainer = trainer_of(sites[0])
    programs = OuterPrograms(SiteWorkers.from_trainer(trainer))
    states = []
    total = None
    for made in sites:
        state = trainer.init(task.init(None))
        for step in range(2):
            state = trainer.step(state, made.task.stream.batch(step))[0]
        message, is_finite, _ = programs.encode(state)
        assert is_finite
        states = [*states, state]
        total = programs.add(total, message.mean)
    return [trainer.readout(programs.take(state, total, 2)) for state in states]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("decay", "share"), [(0.5, 0.75), (None, 1), (lambda step: 0.5 + step / 4, 0.625)]
)
def test_sites_share_averaged_statistics_and_keep_infinite_masks(decay, share):
    """Worker w sees only the number w, and the mean of the four is 1.5."""

    def loss(model, batch, key):
        model.mean[...] = batch[0]
        return (model.w[...] - batch[0]) ** 2 + jnp.exp(model.mask[...]).sum(), {}

    stream = jd.data.Stream(np.arange(4.0), [[0], [1], [2], [3]], batch_size=1, seed=0)
    task = jd.tasks.Task(lambda key: Masked(), loss, stream, average_mutable=True)
    algorithm = jd.local_sgd(optax.sgd(0.5), period=2)
    for model in stepped(jd.averaged(algorithm, decay=decay) if decay else algorithm, task, 4):
        assert model.mean[...] == model.w[...] == 1.5 * share
        np.testing.assert_array_equal(model.mask[...], Masked().mask[...])


@pytest.mark.medium
def test_a_bad_site_that_was_late_has_one_vote_and_a_damaged_late_message_stops_no_site(tmp_path):
    """The test writes the messages of sites 1 to 3, and site 0 does not move by itself."""
    shared = Shared(tmp_path / "joint")
    lines = []

    def sends(number, values):
        for job, value in values.items():
            joint_jobs.write(
                shared, job, number, Message(jnp.full(2, -value), []), steps=3, examples=3
            )

    def second():
        joint_jobs.decided(shared.root, 1)()
        sends(1, {3: 2000.0})
        sends(2, {3: 2000.0, 1: 6.0})

    def third():
        joint_jobs.decided(shared.root, 2)()
        sends(2, {2: 500.0})
        joint_jobs.damage(joint_jobs.files_of(shared.root, 2, 2)[0])
        sends(3, {1: 1.0, 2: 2.0})

    events = {1: lambda: sends(1, {1: 0.0, 2: 0.0}), PERIOD + 2: second, 2 * PERIOD + 2: third}
    median = jd.diloco(optax.sgd(0.0), optax.sgd(1.0), period=PERIOD, reducer=jd.robust.median())
    made = joint_jobs.experiment(median, steps=3 * PERIOD, events=events)
    made = dataclasses.replace(made, joint=jd.Joint(shared.root, site=0, sites=4, quorum=3))
    np.testing.assert_array_equal(joint_jobs.train(made, tmp_path / "0", lines), [6.0 + 1.0] * 2)
    assert sum("the message of site 2 for round 2 is ignored" in line for line in lines) == 1
    assert runs.lines(tmp_path / "0")[-1]["outer_jobs"] == 3
