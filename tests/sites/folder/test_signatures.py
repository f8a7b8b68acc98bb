"""A signed file is valid only from its own site, in its own place and in its own training."""

import base64
import dataclasses
import json

import jax.numpy as jnp
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from support import joint_jobs

import jaxdist as jd
from jaxdist.cli.main import main
from jaxdist.sites import key_files
from jaxdist.sites.folder import agreement, message_headers, messages, round_history, rounds
from jaxdist.sites.key_files import Keys
from jaxdist.sites.protocol.records import CountedUpdate, Header, Round
from jaxdist.sites.settings import read_keys
from jaxdist.storage import run_files


@pytest.fixture(scope="module")
def key_options(tmp_path_factory):
    return joint_jobs.make_signing_keys(tmp_path_factory.mktemp("keys"), 2)


@pytest.fixture(params=[None, bytes(32)], ids=["signed", "signed and sealed"])
def sites(request, tmp_path, key_options):
    """The shared folder as each of two sites opens it."""
    root = tmp_path / "shared"
    folders = []
    for site, options in enumerate(key_options):
        keys = read_keys(jd.Joint(root, site=site, sites=2, **options))._replace(
            shared_key=request.param
        )
        agreement.create(root, keys, {"jobs": 2})
        folders.append(agreement.load_training(root, keys)[0])
    return folders


def with_another_key(shared):
    stranger = dataclasses.replace(shared.signer, private_key=Ed25519PrivateKey.generate())
    return dataclasses.replace(shared, signer=stranger)


WRITERS = {
    "another member": lambda sites: sites[0],
    "a stranger": lambda sites: with_another_key(sites[1]),
    "another training": lambda sites: dataclasses.replace(sites[1], training="another"),
    "no signature": lambda sites: dataclasses.replace(sites[1], signer=None),
}


@pytest.mark.parametrize("writer", WRITERS)
@pytest.mark.parametrize(
    "name",
    [
        "messages/1/3.head",
        "snapshots/1/arrays/3/a",
        "reports/1/3",
        "inputs/1",
        "privacy/1",
        "members/3",
    ],
)
def test_only_a_site_itself_can_write_its_files(sites, writer, name):
    sites[1].write_json(name, {"by": 1})
    assert sites[0].read_json(name) == {"by": 1}
    WRITERS[writer](sites).write_json(name, {"by": 1})
    with pytest.raises(jd.Refused, match="in the name of site 1|altered, copied from elsewhere"):
        sites[0].read_json(name)


def test_a_message_that_is_changed_or_moved_is_invalid(sites):
    for number in (1, 2):
        joint_jobs.write(sites[1], 1, number, jnp.ones(3))
    assert messages.read(sites[0], "messages/1", 1, jnp.zeros(3))[0].sum() == 3
    first, second = (joint_jobs.files_of(sites[0].root, 1, number)[0] for number in (1, 2))
    second.write_bytes(first.read_bytes())
    joint_jobs.damage(first)
    for number in (1, 2):
        with pytest.raises(jd.Refused, match="altered"):
            messages.read(sites[0], "messages/1", number, jnp.zeros(3))


def test_the_site_whose_key_has_changed_is_named(sites):
    shared = sites[0]
    first, second = shared.signer.members
    renewed = second._replace(public_key=Ed25519PrivateKey.generate().public_key())
    signer = dataclasses.replace(shared.signer, members=[first, renewed])
    with pytest.raises(jd.Refused, match="has another key for site 1 than"):
        agreement.load_training(shared.root, Keys(shared.key, signer))


def test_a_record_without_its_signature_turns_no_check_off(sites):
    shared = sites[0]
    stored = agreement.read(shared.root)
    with pytest.raises(jd.Refused, match="sign what they write"):
        agreement.load_training(shared.root, Keys(shared.key))

    unsigned = dataclasses.replace(shared, signer=None).seal(run_files.JOINT_RECORD, b'{"jobs": 2}')
    field = agreement.SEALED if shared.key else agreement.SIGNED
    variants = [stored | {field: base64.b64encode(unsigned).decode()}]
    for removed in {field}, {agreement.MEMBERS}, {field, agreement.MEMBERS, agreement.FORMAT}:
        variants.append({name: stored[name] for name in stored.keys() - removed} | {"jobs": 2})
    for variant in variants:
        shared.path(run_files.JOINT_RECORD).write_text(json.dumps(variant))
        with pytest.raises(jd.Refused, match="altered|is not signed|is not sealed"):
            agreement.load_training(shared.root, Keys(shared.key, shared.signer))


@pytest.mark.parametrize("claimed_steps", [4, 400])
def test_a_member_cannot_invent_the_work_of_another(
    sites, tmp_path, capsys, key_options, claimed_steps
):
    header = message_headers.sign_update(sites[1], 1, Header(steps=4, token="a"))
    update = CountedUpdate(1, 1, 4, 1.0, claimed_steps, "a", header.signature)
    rounds.decide(sites[0], 1, Round([1], version="v", deliveries=[update], by=0))
    round_history.copy_records(sites[0], tmp_path / "run", 1, "v")
    agreement.join(sites[0].root, tmp_path / "run", taken=1, version="v")
    code = main(
        ["verify", str(tmp_path / "run"), "--members-file", str(key_options[0]["members_file"])]
    )
    assert code == (0 if claimed_steps == 4 else 2)
    output = capsys.readouterr()
    assert ("that site 1 has not signed" in output.err) == bool(code)
    assert ("updates of jaxdist 0.5 prove" in output.out) == (code == 0)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_keys_may_be_saved_by_any_editor(tmp_path, key_options, encoding):
    options = key_options[0]
    first, second = options["members_file"].read_text().splitlines()
    members = f"# The consortium\n\n {second} \n{first.replace(' ', chr(9))}"
    texts = {"members_file": members, "signing_key_file": options["signing_key_file"].read_text()}
    for name, text in texts.items():
        (tmp_path / name).write_text(text, encoding, newline="\r\n")
    joint = jd.Joint("shared", site=0, sites=2, **{name: tmp_path / name for name in texts})
    assert read_keys(joint).signer.members == key_files.read_members(options["members_file"])


def test_keys_that_do_not_fit_are_named(tmp_path, key_options):
    members_file = key_options[0]["members_file"]
    first, second = members_file.read_text().splitlines()
    for name, text in {"gap": second, "twice": f"{first}\n1{first[1:]}", "bare": first[2:]}.items():
        (tmp_path / name).write_text(text)
    for change, message in [
        ({"site": 1}, "is not the key that .* lists for site 1"),
        ({"sites": 3}, "lists 2 keys for sites=3"),
        ({"members_file": None}, "needs both"),
        ({"members_file": tmp_path / "gap"}, "no line for site 0"),
        ({"members_file": tmp_path / "twice"}, "line 2 .* repeats a site or a key"),
        ({"members_file": tmp_path / "bare"}, "line 1 .* is not a site's number"),
        ({"members_file": key_options[0]["signing_key_file"]}, "holds a private key"),
        ({"signing_key_file": members_file}, "holds no private Ed25519 key"),
        ({"signing_key_file": key_files.new_signing_key()[0]}, "^signing_key_file is not the path"),
        ({"folder": members_file.parent}, "is in the shared folder"),
    ]:
        options = {"folder": "shared", "site": 0, "sites": 2, **key_options[0], **change}
        with pytest.raises(jd.Refused, match=message):
            read_keys(jd.Joint(**options))
