"""Saves behind the loop's back, and what a disk does to them."""

import asyncio
import contextlib
import resource
import shutil
import subprocess
import sys
import threading

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from orbax.checkpoint._src.serialization import serialization

import jaxdist as jd
from jaxdist.checkpoint import async_save, checkpoint, step_folders
from jaxdist.checkpoint.async_save import open_saver
from jaxdist.run.metrics import recorder as recorders
from jaxdist.run.writers import Run
from jaxdist.storage import manifest


def bits(state):
    return [
        np.asarray(
            jax.random.key_data(x) if jnp.issubdtype(x.dtype, jax.dtypes.prng_key) else x
        ).tobytes()
        for x in jax.tree.leaves(state)
    ]


@pytest.mark.essential
@pytest.mark.slow
@pytest.mark.parametrize("is_small", [True, False])
def test_a_save_holds_the_state_at_the_call_although_the_loop_continues(
    tmp_path, monkeypatch, standard_promotion, is_small
):
    if not is_small:
        monkeypatch.setattr(async_save, "DEVICE_COPY_BYTES", 0)

    def loss(params, batch, key):
        return jnp.mean((batch @ params - 1.0) ** 2), {}

    optimizer = optax.chain(optax.add_noise(0.1, 0.0, key=0), optax.sgd(0.1, momentum=0.9))
    trainer = jd.execute(jd.gossip(optimizer, jd.topology.ring(8)), loss, workers=8)
    batch = np.random.default_rng(0).normal(size=(8, 4, 3)).astype(np.float32)
    state, expected = trainer.init(jnp.ones(3)), {}
    real = serialization.async_serialize_from_host

    async def slow(*given, **named):
        await asyncio.sleep(
            0.2
        )  # the next steps donate the state before Orbax reads the host's copy
        await real(*given, **named)

    monkeypatch.setattr(serialization, "async_serialize_from_host", slow)
    with open_saver(tmp_path, keep=2) as saver:
        for step in range(1, 10):
            state, _ = trainer.step(state, batch)
            if step % 3 == 0:
                expected[step] = bits(state)
                saver.save(step, state)
    assert step_folders.steps(tmp_path) == [6, 9]
    for step in (6, 9):
        restored = checkpoint.restore(tmp_path, trainer.init(jnp.zeros(3)), step=step)
        assert bits(restored.state) == expected[step]
    assert expected[6] != expected[9]


def test_a_small_state_may_be_deleted_before_its_save_begins(tmp_path, monkeypatch):
    goes_on = threading.Event()
    write = checkpoint.write

    def held(*args, **options):
        assert goes_on.wait(30)
        write(*args, **options)

    monkeypatch.setattr(checkpoint, "write", held)
    state = {"w": jnp.arange(3.0)}
    with open_saver(tmp_path) as saver:
        saver.save(1, state)
        state["w"].delete()
        goes_on.set()
    assert checkpoint.restore(tmp_path, {"w": jnp.zeros(3)}).state["w"].tolist() == [0, 1, 2]


def test_the_loop_waits_only_for_the_save_before(tmp_path, monkeypatch):
    goes_on = threading.Event()
    began = []

    def held(directory, step, ready, copied=lambda: None, **named):
        copied()
        began.append(step)
        assert goes_on.wait(30)

    monkeypatch.setattr(checkpoint, "write", held)
    state = {"w": jnp.ones(3)}
    with open_saver(tmp_path) as saver:
        saver.save(1, state)  # returns, although nothing is written yet
        threading.Timer(0.2, goes_on.set).start()
        saver.save(2, state)
        assert goes_on.is_set()
        saver.wait()
        assert began == [1, 2]
    goes_on.clear()
    threading.Timer(0.2, goes_on.set).start()
    with open_saver(tmp_path, asynchronously=False) as saver:
        saver.save(3, state)
        assert goes_on.is_set()


def test_an_existing_step_is_kept_and_a_save_error_is_raised_by_the_next_call(
    tmp_path, monkeypatch
):
    good, bad = {"w": jnp.ones(3)}, {"w": jnp.full(3, np.nan)}
    with open_saver(tmp_path) as saver:
        saver.save(1, good)
        saver.save(1, bad)
        with pytest.raises(FloatingPointError, match="contains NaN and is not saved"):
            saver.save(2, bad)
    assert step_folders.steps(tmp_path) == [1]

    def broken(*given, **named):
        raise OSError("the disk")

    def to_the_end():
        with open_saver(tmp_path) as saver:
            saver.save(2, good)

    monkeypatch.setattr(checkpoint, "write", broken)
    with open_saver(tmp_path) as saver:
        saver.save(2, good)
        with pytest.raises(OSError, match="the disk"):
            saver.save(3, good)
    with pytest.raises(OSError, match="the disk"):
        to_the_end()


@contextlib.contextmanager
def largest_file(size):
    """A disk that is full, as far as this process can tell: EFBIG in place of ENOSPC."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_a_full_disk_is_reported_with_numbers_and_corrupts_nothing(tmp_path):
    state = {"w": jnp.asarray(np.random.default_rng(0).normal(size=2**18), jnp.float32)}
    checkpoint.save(tmp_path, 1, state)
    with largest_file(2**16), pytest.raises(OSError, match="step 2 was not saved") as raised:
        checkpoint.save(tmp_path, 2, state)
    assert "needs 1,048,576 bytes" in str(raised.value)
    assert "the limit of 65,536 bytes for a file (ulimit -f)" in str(raised.value)
    assert "the saved steps are [1]" in str(raised.value)
    assert checkpoint.restore(tmp_path, state).step == 1
    with open_saver(tmp_path) as saver, largest_file(2**16):
        saver.save(2, state)
        with pytest.raises(OSError, match="step 2 was not saved"):
            saver.wait()
    checkpoint.save(tmp_path, 2, state)
    assert sorted(p.name for p in tmp_path.iterdir()) == ["1", "2"]
    assert bits(checkpoint.restore(tmp_path, state).state) == bits(state)


def test_a_folder_that_is_removed_while_a_run_writes_to_it_ends_the_run(tmp_path):
    folder = tmp_path / "run"
    folder.mkdir()
    with recorders.recording(Run(folder, 0, 2)) as recorder:
        recorder.write(1, {"loss": 1.0}, 0)
        recorder.sync()
        shutil.rmtree(folder)
        recorder.write(2, {"loss": 1.0}, 0)
        with pytest.raises(OSError, match="is gone"):
            recorder.sync()


@pytest.mark.slow
@pytest.mark.essential
def test_every_bit_that_is_flipped_in_any_file_is_detected(tmp_path):
    """One bit of every byte of every file of a step."""
    checkpoint.save(tmp_path, 1, {"w": jnp.arange(3.0), "n": jnp.int32(1)})
    step, draw, seen = tmp_path / "1", np.random.default_rng(0), 0
    listing = manifest.read_json(step / manifest.MANIFEST)
    for name, file in {
        **manifest.list_files(step),
        manifest.MANIFEST: step / manifest.MANIFEST,
    }.items():
        whole = file.read_bytes()
        for place in range(len(whole)):
            data = bytearray(whole)
            data[place] ^= 1 << int(draw.integers(8))
            file.write_bytes(data)
            fault = manifest.find_fault(step)
            if not fault:
                # Of the manifest alone: white space, which changes nothing of what it says, and the number
                # of the format, which is read from a file that is checked.
                assert name == manifest.MANIFEST
                assert {**manifest.read_json(file), "format": manifest.FORMAT} == listing
            seen += 1
        file.write_bytes(whole)
    assert seen > 1000
    assert not manifest.find_fault(step)


def test_a_step_of_a_newer_jaxdist_is_no_damage_and_no_older_step_takes_its_place(tmp_path):
    newest = manifest.FORMAT
    for step in (1, 2):
        checkpoint.save(tmp_path, step, {"w": jnp.ones(3)})
    file = tmp_path / "2" / manifest.MANIFEST
    text = file.read_text()
    file.write_text(text.replace(f'"format": {newest}', f'"format": {newest + 1}'))
    message = f"reads 1 to {newest}; a newer jaxdist wrote it: install that version"
    with pytest.raises(ValueError, match=message) as error:
        checkpoint.restore(tmp_path, {"w": jnp.ones(3)})
    assert "damaged" not in str(error.value)
    file.write_text(text.replace(f'"format": {newest}', '"format": 0'))
    assert checkpoint.restore(tmp_path, {"w": jnp.ones(3)}).step == 1


@pytest.mark.parametrize("devices", [1, 2, 4, 8])
def test_a_state_is_restored_bit_for_bit_on_any_number_of_devices(tmp_path, devices):
    def on(count):
        mesh = jax.sharding.Mesh(np.array(jax.devices()[:count]), ("worker",))
        where = jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec("worker"))
        draw = np.random.default_rng(0).normal(size=(8, 5)).astype(np.float32)
        return {"x": jax.device_put(draw, where)}

    checkpoint.save(tmp_path, 1, on(4))
    restored = checkpoint.restore(tmp_path, on(devices)).state
    assert len(restored["x"].sharding.device_set) == devices
    assert bits(restored) == bits(on(4))


MESHES = {
    "workers first": lambda devices: jax.sharding.Mesh(devices.reshape(4, 2), ("worker", "fsdp")),
    "workers last": lambda devices: jax.sharding.Mesh(devices.reshape(2, 4), ("fsdp", "worker")),
    "other devices": lambda devices: jax.sharding.Mesh(
        devices[::-1].reshape(2, 4), ("worker", "fsdp")
    ),
}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("saved", "restored"),
    sample([("workers first", "workers last"), ("workers last", "other devices")]),
)
def test_a_state_is_restored_bit_for_bit_on_a_mesh_of_another_order(tmp_path, saved, restored):
    def loss(params, batch, key):
        return jnp.mean((batch @ params["w"] - 1.0) ** 2), {}

    def trainer_on(name):
        mesh = MESHES[name](np.array(jax.devices()))
        optimizer = optax.sgd(0.1, momentum=0.9)
        algorithm = jd.diloco(optimizer, optax.sgd(0.7, momentum=0.9), period=2)
        return jd.execute(algorithm, loss, workers=8, mesh=mesh)

    draw = np.random.default_rng(0)
    batch = draw.normal(size=(8, 4, 64)).astype(np.float32)
    params = {"w": draw.normal(size=(64, 64)).astype(np.float32)}
    before, after = trainer_on(saved), trainer_on(restored)
    state = before.init(params)
    for _ in range(3):
        state, _ = before.step(state, batch)
    checkpoint.save(tmp_path, 3, state)
    fresh = after.init(params)
    loaded = checkpoint.restore(tmp_path, fresh).state
    places = [[x.sharding for x in jax.tree.leaves(tree)] for tree in (loaded, fresh)]
    assert places[0] == places[1]
    assert any("fsdp" in str(where.spec) for where in places[0])
    assert bits(loaded) == bits(state)
    # And it goes on from there: step 4 is an outer one.
    (expected, _), (other, _) = before.step(state, batch), after.step(loaded, batch)
    np.testing.assert_allclose(
        after.readout(other)["w"], before.readout(expected)["w"], rtol=1e-5, atol=1e-6
    )


@pytest.mark.slow
@pytest.mark.essential
def test_checkpoints_leave_the_configuration_of_logging_to_the_user(tmp_path):
    program = """import logging, jax.numpy as jnp, jaxdist as jd, sys
jd.checkpoint.save(sys.argv[1], 1, {"w": jnp.ones(3)})
jd.checkpoint.restore(sys.argv[1], {"w": jnp.ones(3)})
print(logging.root.handlers)"""
    assert (
        subprocess.check_output([sys.executable, "-c", program, tmp_path], timeout=120) == b"[]\n"
    )
