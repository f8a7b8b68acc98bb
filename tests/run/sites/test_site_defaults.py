"""With only the required arguments, a training needs all of its sites, and protects their data."""

import json
import os
import stat
from functools import partial

import numpy as np
import optax
import pytest
import runs
from references import inner
from references.absences import diloco_with_absences
from stand_ins import object_stores
from support import joint_jobs
from support.joint_jobs import PERIOD, PROBLEM

import jaxdist as jd
from jaxdist.errors import SitesMissing
from jaxdist.sites import checks, protection, sealing
from jaxdist.sites.folder import agreement, fact_checks, summaries
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.storage import paths
from jaxdist.storage.stored_run import StoredRun
from jaxdist.utils.policies import ALL_BY_DEFAULT, MEANING

pytestmark = pytest.mark.usefixtures("x64", "standard_promotion")
ALGORITHM = jd.diloco(optax.sgd(0.1), optax.sgd(0.7), period=PERIOD)
STEPS = 3 * PERIOD


def train(root, number, events=(), *, callbacks=(), **options):
    joint = jd.Joint(root / "joint", site=number, sites=2, **options)
    experiment = joint_jobs.experiment(
        ALGORITHM, steps=STEPS, joint=joint, events=events, callbacks=callbacks
    )
    return joint_jobs.train(experiment, root / str(number))


def compute_model(members):
    optimizers = {"inner": inner.sgd(1.0), "outer": inner.sgd(0.7), "rate": lambda t: 0.1}
    rounds = [(workers, workers) for workers in members]
    return diloco_with_absences(PROBLEM, rounds, np.zeros(2), period=PERIOD, **optimizers)[-1]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, 5),
        ({"deadline_seconds": 1, "round_seconds": 1}, 5),
        ({"min_sites": 2}, 2),
        ({"quorum": 3}, 3),
        ({"quorum": 3, "wait_for_restart": False}, 3),
        ({"initial_sites": 2}, 2),
        ({"initial_sites": 2, "quorum": 3}, 2),
        ({"wait_for_restart": False}, 1),
    ],
)
def test_a_round_needs_all_sites_unless_an_argument_asks_for_less(options, expected):
    joint = jd.Joint("shared", site=0, sites=5, **options)
    assert checks.choose_min_sites(joint, ALGORITHM.outer_step, {}) == expected


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.parametrize("saved_step", [2 * PERIOD, STEPS], ids=["midway", "in the last round"])
def test_a_site_whose_partner_has_crashed_saves_and_resumes_with_it(tmp_path, saved_step):
    def await_partner():
        runs.until(lambda: joint_jobs.has_message(tmp_path / "joint", 1, saved_step // PERIOD - 1))
        raise joint_jobs.Stopped

    crash = {saved_step - 2: joint_jobs.stops}
    joint_jobs.together(
        partial(train, tmp_path, 0, {saved_step - 2: await_partner}),
        partial(train, tmp_path, 1, crash),
    )
    with pytest.raises(SitesMissing, match="min_sites=2, and site 1 did not come"):
        train(tmp_path, 0, deadline_seconds=0)
    stored = StoredRun.read(tmp_path / "0")
    assert stored.saved_step == saved_step
    assert not stored.ends_at(saved_step)

    called_at = []
    callbacks = [jd.Callback(lambda model, step: called_at.append(step), saved_step)]
    both = partial(train, tmp_path, 0, callbacks=callbacks), partial(train, tmp_path, 1)
    for params in joint_jobs.together(*both):
        np.testing.assert_allclose(params, compute_model([range(4)] * 3), rtol=1e-12)
    assert called_at == [saved_step]
    assert StoredRun.read(tmp_path / "0").is_finished
    records = runs.lines(tmp_path / "0")
    assert [record["step"] for record in records] == [*range(1, STEPS + 1)]
    assert "consensus_distance" in records[-1]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:the model has not seen the data of site 1")
def test_a_training_of_an_earlier_release_keeps_its_minimum(tmp_path):
    assert train(tmp_path, 0, {1: joint_jobs.stops}) is None
    for folder in (tmp_path / "joint", tmp_path / "0"):
        record = agreement.read(folder) | {"min_sites": 1}
        del record[ALL_BY_DEFAULT]
        (folder / "joint.json").write_text(json.dumps(record))

    params = train(tmp_path, 0, deadline_seconds=0)
    np.testing.assert_allclose(params, compute_model([range(2)] * 3), rtol=1e-12)
    assert ALL_BY_DEFAULT not in agreement.read(tmp_path / "joint")


def test_the_inputs_are_not_encoded_without_the_summary_of_a_needed_site(tmp_path):
    joint = jd.Joint(tmp_path, site=0, sites=2, deadline_seconds=0)
    with pytest.raises(SitesMissing, match="min_sites=2, and site 1 did not come"):
        summaries.Exchange(Shared(tmp_path), joint, min_sites=2).run_stage("columns", [])


@pytest.mark.medium
def test_a_bucket_without_a_key_is_rejected_before_the_first_write(tmp_path, monkeypatch):
    def join(**options):
        joint = jd.Joint(url, site=0, sites=1, **options)
        algorithm = jd.diloco(optax.identity(), optax.sgd(1.0), period=1)
        with jd.Site(joint, algorithm, steps=1, verbose=False) as site:
            return site.sync(site.join(np.zeros(1)) + 1)

    with object_stores.serving("s3"):
        url = object_stores.fresh("s3")
        with pytest.raises(jd.Refused, match="without a key, .* unencrypted=True"):
            join()
        joint = jd.Joint(url, site=0, sites=2)
        with pytest.raises(jd.Refused, match="without a key"):
            jd.train(joint_jobs.experiment(ALGORITHM, steps=STEPS, joint=joint), tmp_path / "run")
        assert not paths.children(joint.root)
        assert not (tmp_path / "run").exists()

        assert join(unencrypted=True) == 1
        monkeypatch.setenv(sealing.VARIABLE, sealing.new_key())
        protection.check_key(joint)


@pytest.mark.parametrize("is_first_private", [False, True])
def test_sites_with_and_without_privacy_meet_only_on_purpose(tmp_path, is_first_private):
    def register(site, is_private, **options):
        joint = jd.Joint(tmp_path, site=site, sites=2, **options)
        fact_checks.record(
            tmp_path, {"seed": 0} | protection.describe_privacy(joint, is_private=is_private)
        )

    register(0, is_first_private)
    register(1, is_first_private)
    with pytest.raises(jd.Refused, match="without differential privacy, .* mixed_privacy=True"):
        register(1, not is_first_private)
    register(1, not is_first_private, mixed_privacy=True)


@pytest.mark.medium
def test_a_site_without_privacy_sends_no_update_before_the_others_have_joined(tmp_path):
    with pytest.raises(SitesMissing, match="site 1 did not come .* has sent no update"):
        train(tmp_path, 0, deadline_seconds=0)
    assert not (tmp_path / "joint/messages").exists()
    assert StoredRun.read(tmp_path / "0").saved_step == PERIOD

    for weights in joint_jobs.together(partial(train, tmp_path, 0), partial(train, tmp_path, 1)):
        np.testing.assert_allclose(weights, compute_model([range(4)] * 3), atol=1e-12)


def test_a_meaning_is_compared_with_its_checksum_and_with_the_text_of_earlier_releases(tmp_path):
    classes = {f"{MEANING}classes": '["benign", "rare"]'}
    fact_checks.record(tmp_path / "new", classes)
    assert "rare" not in (tmp_path / "new/joint.json").read_text()
    agreement.create(tmp_path / "old", agreement.NO_KEYS, classes)
    for folder in ("new", "old"):
        fact_checks.check(tmp_path / folder, classes)
        with pytest.raises(jd.Refused, match=r'classes.*\["rare", "benign"\]'):
            fact_checks.check(tmp_path / folder, {f"{MEANING}classes": '["rare", "benign"]'})


@pytest.mark.medium
def test_other_users_get_no_access_to_new_folders(tmp_path):
    for name, mode in {"joint": 0o2775, "sticky": 0o1777, "used": 0o755}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name).chmod(mode)
    (tmp_path / "used/notes.txt").touch()
    loop_algorithm = jd.diloco(optax.identity(), optax.sgd(1.0), period=1)

    umask = os.umask(0o002)
    try:
        train(tmp_path, 0, {1: joint_jobs.stops})
        for shared, workdir in [("new", "loop"), ("sticky", "used")]:
            joint = jd.Joint(tmp_path / shared, site=0, sites=1)
            with jd.Site(joint, loop_algorithm, steps=1, workdir=tmp_path / workdir) as site:
                site.sync(site.join(np.zeros(1)))
    finally:
        os.umask(umask)

    modes = {x.name: stat.S_IMODE(x.stat().st_mode) for x in tmp_path.iterdir()}
    private = {"joint": 0o2770, "0": 0o770, "new": 0o770, "loop": 0o770}
    assert modes == private | {"sticky": 0o1777, "used": 0o755}
