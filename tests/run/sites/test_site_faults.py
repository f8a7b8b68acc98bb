"""What can go wrong between sites that train one model: they end with one model, or one is rejected."""

import contextlib
import random
import shutil
import time
from functools import partial

import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs
from support import joint_jobs
from support.joint_jobs import PERIOD, decided, stops

import jaxdist as jd
from jaxdist.errors import NoRoom, Refused
from jaxdist.run.config import config_file
from jaxdist.run.identity.comparison import read_start
from jaxdist.run.record import run_folder
from jaxdist.sites.folder import rounds
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.storage import run_files

# Optimizers without schedules.
ALGORITHM = jd.diloco(optax.sgd(0.1), optax.sgd(0.7), period=PERIOD)


@pytest.fixture
def job(tmp_path):
    """`job(number, deadline=..., s6=event)` -> a function that trains; the event happens before step 6."""

    def make(number, *, run="", root="joint", deadline=60, jobs=2, lines=None, **more):
        events = {int(name[1:]): more.pop(name) for name in [*more] if name[1:].isdecimal()}
        joint = jd.Joint(
            tmp_path / root, site=number, sites=jobs, deadline_seconds=deadline, min_sites=1
        )
        made = joint_jobs.experiment(
            ALGORITHM, events=events, joint=joint, **{"steps": 4 * PERIOD, **more}
        )
        return lambda: joint_jobs.train(made, tmp_path / f"{run}{number}", lines)

    return make


@pytest.mark.slow
def test_a_site_that_comes_when_the_others_have_ended_gets_their_model(job):
    first = job(0, deadline=0)()
    np.testing.assert_array_equal(job(1)(), first)


@pytest.mark.slow
def test_a_new_run_takes_no_steps_of_an_earlier_one(tmp_path, job):
    job(0, jobs=1)()
    with pytest.raises(
        Refused, match="site 0 of the training in .*joint was another run than .*new0"
    ):
        job(0, jobs=1, run="new")()
    (tmp_path / "new0").mkdir(exist_ok=True)
    shutil.copy(tmp_path / "joint" / run_files.JOINT_RECORD, tmp_path / "new0")  # as the error says
    np.testing.assert_array_equal(job(0, jobs=1, run="new")(), job(0, jobs=1)())


def test_a_resumed_site_may_wait_for_another_time_in_another_folder(tmp_path):
    def compared(*options):
        made = config_file.read(str(runs.CONFIGS / "digits_joint.py"), ["--site", "1", *options])
        read_start(made, tmp_path)
        return made

    made = compared("--folder", "a")
    run_folder.write_record(tmp_path, config_file.record_fields(made), before={}, renewed={})
    compared("--folder", "b", "--deadline-seconds", "5")
    with pytest.raises(Refused, match="--learning-rate was 0.1 and is 0.2"):
        compared("--folder", "a", "--learning-rate", "0.2")


@pytest.mark.medium
def test_a_site_whose_folder_has_lost_the_training_is_rejected(tmp_path, job):
    job(0, deadline=0, s6=stops)()
    (tmp_path / "joint").rename(tmp_path / "elsewhere")
    with pytest.raises(Refused, match="joint does not hold the training of .*0: mount its disk"):
        job(0, deadline=0)()
    assert not (tmp_path / "joint").exists()
    job(0, deadline=0, root="elsewhere")()


@pytest.mark.slow
@pytest.mark.parametrize("steps", [(3, 2), (2, 3), (2, 2)], ids=str)
def test_sites_that_were_apart_end_with_one_model(tmp_path, job, steps):
    """Each has a copy of the folder for a while, as if the network between their disks was cut."""
    joint_jobs.together(job(0, s3=stops), job(1, s3=stops))
    shutil.copytree(tmp_path / "joint", tmp_path / "copy")
    left, right = ({f"s{PERIOD * rounds}": stops, "deadline": 0} for rounds in steps)
    joint_jobs.together(job(0, **left), job(1, root="copy", **right))
    lines = []
    left, right = joint_jobs.together(job(0, lines=lines), job(1, lines=lines))
    np.testing.assert_array_equal(left, right)
    assert any("this one continues from there, with their parameters" in line for line in lines)


@pytest.mark.slow
def test_of_sites_that_began_apart_the_one_that_is_behind_takes_over_the_model(tmp_path, job):
    job(0, deadline=0, root="unmounted", s6=stops)()
    job(1, deadline=0, s9=stops)()
    left, right = joint_jobs.together(job(0), job(1))
    np.testing.assert_array_equal(left, right)


@pytest.mark.slow
def test_of_sites_that_began_apart_the_one_that_is_ahead_is_rejected_or_leads(tmp_path, job):
    job(0, deadline=0, root="unmounted", s9=stops)()
    job(1, deadline=0, s6=stops)()
    with pytest.raises(Refused, match="0 has taken 3 outer steps in another training than that in"):
        job(0)()
    # As the error says. The new run of site 1 begins with the model of site 0, at step 9.
    root = tmp_path / "joint"
    lines = []
    shutil.rmtree(root)
    root.mkdir()
    shutil.copy(tmp_path / "0" / run_files.JOINT_RECORD, root)
    leads = decided(root, 3)
    # Site 0 waits for nobody who was away, and could end before site 1 has asked to take part.
    waiting = job(0, s11=joint_jobs.returning(root, 1, 4))
    left, right = joint_jobs.together(waiting, job(1, run="new", lines=lines, s0=leads))
    np.testing.assert_array_equal(left, right)
    assert any(
        line.startswith("the other sites are at step 9: this one continues") for line in lines
    )


@pytest.mark.slow
@pytest.mark.essential
def test_a_damaged_message_stops_no_site(tmp_path, job):
    root = tmp_path / "joint"
    lines = []

    def damages():
        """Before the end of round 2 of site 0, the message of site 1 has a wrong bit."""
        runs.until(lambda: joint_jobs.has_message(root, 1, 2))
        joint_jobs.damage(joint_jobs.files_of(root, 1, 2)[0])

    left, right = joint_jobs.together(job(0, lines=lines, s5=damages), job(1))
    np.testing.assert_array_equal(left, right)
    assert any("2/" in line and "is damaged" in line for line in lines)


@pytest.mark.slow
def test_a_message_with_the_arrays_of_an_earlier_release_is_written_again(tmp_path, job):
    def stored():
        """In round 2, as if site 0 had been stopped while it waited, and then updated."""
        runs.until(lambda: rounds.read(Shared(tmp_path / "joint"), 1))
        joint_jobs.write(Shared(tmp_path / "joint"), 0, 2, {"mean": jnp.zeros(1)})

    left, right = joint_jobs.together(job(0, s4=stored), job(1))
    np.testing.assert_array_equal(left, right)


@pytest.mark.slow
def test_a_folder_that_is_renamed_ends_the_sites_which_continue_when_it_is_back(tmp_path, job):
    root = tmp_path / "joint"
    moved = tmp_path / "moved"
    with pytest.raises(NoRoom, match="the lock of .*joint/jobs/0 is gone"):
        job(0, deadline=0, s4=lambda: root.rename(moved))()
    assert not (root / rounds.ROUNDS).exists()
    shutil.rmtree(root, ignore_errors=True)
    moved.rename(root)
    job(0, deadline=0)()


@pytest.mark.slow
def test_only_rounds_that_a_site_may_need_are_kept(tmp_path, job):
    """A killed site repeats the steps since its checkpoint, and one that was away takes an outer state."""
    root = tmp_path / "joint"
    counts = []
    last = 24
    every = 6
    given = {"steps": last * PERIOD, "save_every": every * PERIOD}

    def count(number):
        """Called after a round; a save may take longer than such short rounds."""
        counts.append(max(len(joint_jobs.stored(root, x)) for x in (0, 1)))
        if step := (number - number % every) * PERIOD:
            saves = [
                tmp_path / str(x) / "checkpoints" / str(step) / "manifest.json" for x in (0, 1)
            ]
            runs.until(lambda: all(save.exists() for save in saves))

    events = {f"s{PERIOD * number}": partial(count, number) for number in range(1, last)}
    joint_jobs.together(job(0, **given, **events), job(1, **given))
    assert every <= max(counts) <= every + every // 3 + 2
    assert [joint_jobs.stored(root, x) for x in (0, 1)] == [[last]] * 2
    assert {path.stem for path in root.glob("snapshots/**/[0-9]*.head")} == {str(last)}
    assert {path.name for path in root.glob("*/*/arrays/*")} == {str(last)}
    assert rounds.list_decided(Shared(root)) == [last]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_sites_end_with_one_model_whatever_happens(tmp_path, job, seed):
    """Four sites are killed and slow at any time, wait for each other or not, and damage messages."""
    last = 16

    def damages(draw):
        root = tmp_path / "joint"
        victim = draw.randrange(4)
        for number in joint_jobs.stored(root, victim)[-1:]:
            with contextlib.suppress(OSError):  # it may be removed now
                joint_jobs.damage(draw.choice(joint_jobs.files_of(root, victim, number)))

    def lives(number):
        """Starts a site again until it is not killed any more."""
        draw = random.Random(f"{seed} {number}")
        for kills in (True, True, True, False):
            steps = draw.sample(range(last * PERIOD), 4)
            events = [lambda: time.sleep(draw.random() / 2)] * 2 + [lambda: damages(draw)]
            events += [stops] if kills else []
            more = {f"s{step}": event for step, event in zip(steps, events, strict=False)}
            deadline = draw.choice([0, 0.05, 0.3, 2])
            trained = job(number, jobs=4, steps=last * PERIOD, deadline=deadline, **more)()
            if trained is not None:
                return trained
        raise AssertionError("the last attempt is not killed")

    first, *others = joint_jobs.together(*(partial(lives, number) for number in range(4)))
    for other in others:
        np.testing.assert_array_equal(first, other)
