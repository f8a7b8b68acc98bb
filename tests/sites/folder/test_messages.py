"""Messages arrive whole under any sharding, and with a key only where and as they were written."""

import shutil
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from stand_ins import object_stores
from support import joint_jobs

import jaxdist as jd
from jaxdist.cli.main import main
from jaxdist.sites import sealing
from jaxdist.sites.folder import agreement, fact_checks, messages, pieces, rounds
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.key_files import Keys
from jaxdist.sites.protocol.records import Header
from jaxdist.storage import paths, run_files

KEY = bytes(range(32))
OTHER_KEY = bytes(32)
VALUES = np.random.default_rng(0).normal(size=(8, 24)).astype(np.float32)
MESSAGE = {"w": jnp.asarray(VALUES)}


@pytest.mark.parametrize("place", ["disk", "memory"])
@pytest.mark.parametrize("key", [None, KEY], ids=["open", "sealed"])
def test_arrays_in_many_files_are_read_with_another_sharding(tmp_path, monkeypatch, place, key):
    monkeypatch.setattr(pieces, "FILE_BYTES", 100)
    shared = Shared(tmp_path if place == "disk" else paths.folder(f"memory://{tmp_path.name}"), key)
    mesh = jax.sharding.Mesh(np.reshape(jax.devices()[:4], (2, 2)), ("a", "b"))
    rows, blocks = (jax.NamedSharding(mesh, jax.P(*x)) for x in (("a",), ("b", "a")))
    small = {
        "half": VALUES[0, :3].astype(jnp.bfloat16),
        "count": np.int32(7),
        "none": np.zeros(0, "f"),
    }
    message = {"w": jax.device_put(VALUES, rows), "key": jax.random.key(3), **jax.device_put(small)}
    joint_jobs.write(shared, 0, 1, message, step=5)
    like = {**message, "w": jax.ShapeDtypeStruct(VALUES.shape, VALUES.dtype, sharding=blocks)}
    read, header = messages.read(shared, "messages/0", 1, like)
    assert (header.step, read["w"].sharding, read["key"]) == (5, blocks, message["key"])
    for name, x in {"w": VALUES, **small}.items():
        np.testing.assert_array_equal(read[name], x, strict=True)
    with pytest.raises(jd.Refused, match=r"lacks \['w'\] as float32\[3\]"):
        messages.read(shared, "messages/0", 1, {"w": jnp.zeros(3)})


def test_the_files_of_a_message_grow_with_it(tmp_path, monkeypatch):
    monkeypatch.setattr(pieces, "FILE_BYTES", 4)
    joint_jobs.write(Shared(tmp_path), 0, 1, MESSAGE)
    assert len(joint_jobs.files_of(tmp_path, 0, 1)) == 1 + pieces.FILES_PER_PROCESS
    read, _ = messages.read(Shared(tmp_path), "messages/0", 1, MESSAGE)
    np.testing.assert_array_equal(read["w"], VALUES)


@pytest.mark.medium
@pytest.mark.parametrize("scheme", ["s3", "gs"])
def test_a_store_confirms_only_an_intact_message_and_sends_no_arrays_for_that(scheme):
    values = jnp.asarray(np.random.default_rng(0).normal(size=10_000), jnp.float32)
    with object_stores.serving(scheme):
        shared = Shared(paths.folder(object_stores.fresh(scheme)))
        hashes = messages.write(shared, "messages/0", 1, messages.prepare(values, Header()))
        is_confirmed = partial(
            messages.is_confirmed, shared, "messages/0", 1, hashes, heartbeat=lambda: None
        )
        assert is_confirmed()
        assert shared.traffic.get_counts()["downloads"] < 1000
        for file in map(shared.path, [*hashes, "messages/0/1.head"]):
            intact = paths.read(file)
            paths.write(file, intact[::-1])
            assert not is_confirmed()
            paths.write(file, intact)


def replayed(shared, source, job, number):
    """Copies all files of a message to the place of that of site 0 for round 2."""
    joint_jobs.write(source, job, number, MESSAGE)
    *arrays, head = joint_jobs.files_of(source.root, job, number)
    shutil.copytree(arrays[0].parent, shared.path("messages/0/arrays/2"), dirs_exist_ok=True)
    shutil.copy(head, shared.path("messages/0/2.head"))


def older_arrays(shared):
    joint_jobs.write(shared, 0, 1, MESSAGE)
    shutil.copy(*(joint_jobs.files_of(shared.root, 0, number)[0] for number in (1, 2)))


CHANGES = {
    "a bit of the arrays": lambda x: joint_jobs.damage(joint_jobs.files_of(x.root, 0, 2)[0]),
    "a bit of the head": lambda x: joint_jobs.damage(joint_jobs.files_of(x.root, 0, 2)[-1]),
    "an empty head": lambda x: x.path("messages/0/2.head").write_bytes(b""),
    "missing arrays": lambda x: joint_jobs.files_of(x.root, 0, 2)[0].unlink(),
    "the arrays of another round": older_arrays,
    "another round": lambda x: replayed(x, x, 0, 1),
    "another site": lambda x: replayed(x, x, 1, 2),
    "another training": lambda x: replayed(x, Shared(x.root / "other", KEY, "b"), 0, 2),
    "another key": lambda x: joint_jobs.write(Shared(x.root, OTHER_KEY, "a"), 0, 2, MESSAGE),
    "no key": lambda x: joint_jobs.write(Shared(x.root, None, "a"), 0, 2, MESSAGE),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_sealed_message_is_valid_only_as_and_where_it_was_written(tmp_path, change):
    shared = Shared(tmp_path, KEY, "a")
    joint_jobs.write(shared, 0, 2, MESSAGE)
    np.testing.assert_array_equal(messages.read(shared, "messages/0", 2, MESSAGE)[0]["w"], VALUES)
    CHANGES[change](shared)
    with pytest.raises(jd.Refused, match="messages/0/.* (was altered, copied|is missing)"):
        messages.read(shared, "messages/0", 2, MESSAGE)


@pytest.mark.parametrize("key", [KEY, None])
def test_no_copy_or_deletion_turns_off_the_comparison_of_sites(tmp_path, key):
    fact_checks.record(tmp_path, {"steps": 1}, keys=Keys(key))
    shared = agreement.load_training(tmp_path, Keys(key))[0]
    record = tmp_path / run_files.JOINT_RECORD
    # The second is the early record as release 0.3.0 sealed it.
    for early in (
        (tmp_path / agreement.EARLY_RECORD).read_text(),
        agreement._serialize_record(shared, {}),
    ):
        record.write_text(early)
        with pytest.raises(jd.Refused, match=r"joint\.json was altered"):
            fact_checks.check(tmp_path, {"steps": 2}, keys=Keys(key))
        record.rename(tmp_path / agreement.EARLY_RECORD)
        assert agreement.load_training(tmp_path, Keys(key))[0] == shared
    rounds.decide(shared, 1, rounds.Round([0]))
    with pytest.raises(jd.Refused, match=r"no joint\.json to compare"):
        agreement.check_training(tmp_path, tmp_path / "run", 1, is_new=True, keys=Keys(key))


def test_a_sealed_training_reads_no_plain_checkpoint_round_or_record(tmp_path):
    fact_checks.record(tmp_path, {"steps": 1}, keys=Keys(KEY))
    stored = agreement.read(tmp_path)
    del stored[agreement.FORMAT]
    (tmp_path / run_files.JOINT_RECORD).write_text(str(stored).replace("'", '"'))
    shared = agreement.load_training(tmp_path, Keys(KEY))[0]
    jd.checkpoint.save(tmp_path / "messages/0", 1, MESSAGE)
    with pytest.raises(jd.Refused, match="has no round 1"):
        messages.read(shared, "messages/0", 1, MESSAGE)
    rounds.decide(Shared(tmp_path), 1, rounds.Round([0]))
    with pytest.raises(jd.Refused, match="members/1 was altered"):
        rounds.read(shared, 1)


@pytest.mark.parametrize(
    ("first", "second", "words"),
    [
        (KEY, OTHER_KEY, "this key is not that of the training"),
        (KEY, None, "is sealed, and no key was given"),
        (None, KEY, "a key was given, and the training in .* is not sealed"),
    ],
)
def test_all_sites_need_the_key_of_the_first(tmp_path, first, second, words):
    fact_checks.record(tmp_path, {"steps": 1}, keys=Keys(first))
    with pytest.raises(jd.Refused, match=words):
        fact_checks.check(tmp_path, {"steps": 1}, keys=Keys(second))


def test_a_new_key_is_private_and_is_read_as_people_pass_it_on(tmp_path, monkeypatch, capsys):
    file = tmp_path / "sites.key"
    copy = tmp_path / "copy.key"
    assert [main(["key", str(file)]) for _ in range(2)] == [0, 2]
    text = file.read_text().strip()
    key = sealing.read_key(file)
    assert (file.stat().st_mode & 0o777, len(key)) == (0o600, 32)
    assert key.hex() not in "".join(capsys.readouterr())
    for encoding in ("utf-8-sig", "utf-16"):
        copy.write_bytes(f' "{text[:40]}\r\n{text[40:]}"\r\n'.encode(encoding))
        assert sealing.read_key(copy) == key
    assert sealing.read_key(None) is None
    monkeypatch.setenv(sealing.VARIABLE, text)
    assert jd.Joint("shared", site=0, sites=2).key == key
    for wrong in ("", text[:-1], str(file)):
        monkeypatch.setenv(sealing.VARIABLE, wrong)
        with pytest.raises(jd.Refused, match="variable JAXDIST_KEY holds no key") as raised:
            sealing.read_key(None)
        assert key.hex()[:20] not in str(raised.value)
    with pytest.raises(jd.Refused, match="key_file is a key: expected the path of its file"):
        jd.Joint("shared", site=0, sites=2, key_file=text)
    with pytest.raises(jd.Refused, match=r"lost\.key cannot be read: No such file"):
        sealing.read_key(tmp_path / "lost.key")
