"""Sites that sign ignore a forged message, and each can prove later whose data are in the model."""

import dataclasses
import json
import shutil
from functools import partial

import jax.numpy as jnp
import optax
import pytest
from support import joint_jobs

import jaxdist as jd
from jaxdist.cli.main import main
from jaxdist.sites.exchange.message_programs import Message
from jaxdist.sites.folder import attestations, message_headers, overview, rounds
from jaxdist.sites.identity.site_facts import open_shared_folder
from jaxdist.sites.signing import strip_signature

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]


@pytest.fixture
def joints(tmp_path):
    return [
        jd.Joint(
            tmp_path / "shared", site=site, sites=2, deadline_seconds=60, min_sites=1, **options
        )
        for site, options in enumerate(joint_jobs.make_signing_keys(tmp_path, 2))
    ]


def train(joint, *, after_join=lambda: None, log=lambda line: None, **options):
    """Each step of site 0 adds 1, and each step of site 1 adds 5."""
    joint = dataclasses.replace(joint, **options)
    diloco = jd.diloco(optax.identity(), optax.sgd(1.0), period=2)
    workdir = joint.root.parent / f"run{joint.site}"
    with jd.Site(joint, diloco, steps=20, workdir=workdir, snapshot_periods=2, log=log) as site:
        model = site.join(jnp.zeros(2))
        after_join()
        for _ in site:
            model = site.sync(model + 1 + 4 * joint.site)
    return float(model[0])


def verify(joint, capsys, *flags):
    capsys.readouterr()
    run = joint.root.parent / f"run{joint.site}"
    code = main(["verify", str(run), "--members-file", str(joint.members_file), *flags])
    return code, " ".join("".join(capsys.readouterr()).split())


@pytest.mark.parametrize("route", ["gather", "exchange"])
def test_each_site_keeps_the_proof_of_all_rounds(joints, tmp_path, capsys, route):
    sites = [partial(train, joint, route=route, weight=3 - 2 * joint.site) for joint in joints]
    assert joint_jobs.together(*sites) == pytest.approx([40, 40])
    assert [x.counted for x in overview.read_statuses(tmp_path / "shared", now=0)] == [10, 10]
    assert main(["status", str(tmp_path / "run0")]) == 0
    shutil.rmtree(tmp_path / "shared")
    for joint in joints:
        code, output = verify(joint, capsys)
        assert code == 0
        assert output.endswith("site0 10 of 10 rounds 75.0 % 20 1 site1 10 of 10 rounds 25.0 % 20")

    (tmp_path / "run0/joint_rounds/10").unlink()
    assert "up to step 18 of 20 incomplete" in verify(joints[0], capsys)[1]
    joint_jobs.damage(tmp_path / "run0/joint_rounds/4")
    (tmp_path / "run1/joint_rounds/4").unlink()
    for joint in joints:
        code, output = verify(joint, capsys)
        assert code == 2
        assert "joint_rounds/4 is missing, or no member has signed it" in output


@pytest.mark.filterwarnings("ignore:the model has not seen the data of site 1")
def test_a_forged_message_is_ignored_and_a_late_site_still_gets_all_records(joints, capsys):
    lines = []

    def forge():
        joint_jobs.write(
            open_shared_folder(joints[0]), 1, 1, Message(jnp.full(2, 1e6), []), steps=2
        )

    assert train(joints[0], after_join=forge, log=lines.append, deadline_seconds=0) == 20
    assert any(line.endswith("signed by site 0 in the name of site 1") for line in lines)
    assert train(joints[1]) == 20
    assert verify(joints[1], capsys)[1].endswith("site1 0 of 10 rounds 0.0 % 0")


@pytest.mark.parametrize("signs_again", [False, True])
def test_a_member_cannot_remove_another_from_its_copy_unnoticed(
    joints, tmp_path, capsys, signs_again
):
    joint_jobs.together(*(partial(train, joint) for joint in joints))
    honest = verify(joints[1], capsys)[1]
    assert verify(joints[0], capsys)[1] == honest
    assert "could have rewritten 1 of these rounds" in honest
    shared = open_shared_folder(joints[0])

    def remove_site_1(number, previous_hash):
        file = tmp_path / f"run0/joint_rounds/{number}"
        fields = json.loads(strip_signature(file.read_bytes()))
        update = rounds.from_json(fields, number).deliveries[0]
        if signs_again:
            attestation = json.dumps({"previous": previous_hash, "guarantee": None}).encode()
            update = message_headers.sign_update(shared, number, update, attestation)
        fields |= {"by": 0, "jobs": [0], "deliveries": [update]}
        file.write_bytes(shared.seal(f"members/{number}", json.dumps(fields).encode()))
        return attestations.hash_record(rounds.from_json(fields, number))

    previous_hash = ""
    for number in range(1, 10):
        previous_hash = remove_site_1(number, previous_hash)
    code, output = verify(joints[0], capsys)
    assert code == 2
    assert "the history was rewritten" in output

    # Without any signature of the other site, only the hash can tell.
    remove_site_1(10, previous_hash)
    code, output = verify(joints[0], capsys)
    assert ("could have rewritten 10 of these rounds" in output) == (code == 0) == signs_again
    history_hash = honest.partition("history hash")[2].split()[0]
    assert [verify(x, capsys, "--history-hash", history_hash)[0] for x in joints] == [2, 0]
