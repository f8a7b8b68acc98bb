"""A step that is removed while it is read is rejected or replaced by a newer one, and never read as zeros."""

import errno
import shutil

import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp
import pytest
import runs

import jaxdist as jd
from jaxdist.checkpoint import orbax_arrays, reading, step_folders, verified_files
from jaxdist.sites.folder import message_headers, messages
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.folder.transport import Transport
from jaxdist.sites.protocol.records import Header
from jaxdist.sites.protocol.requests import SNAPSHOTS, Read
from jaxdist.storage import manifest


def state_of(seed):
    """Random numbers, and so many that they are not stored in the index itself."""
    return {"w": jnp.asarray(np.random.default_rng(seed).normal(size=2000), jnp.float32)}


def read_snapshot(folder, number):
    """Reads a checkpoint as the outer state that a site of release 0.2.0 has stored."""
    return messages.read(
        Shared(folder.parent, has_checkpoints=True), folder.name, number, state_of(0)
    )


def before(monkeypatch, owner, name, act, *, times=1):
    """Calls `act()` before the next calls of a function."""
    usual, left = getattr(owner, name), iter(range(times))

    def function(*arguments, **options):
        if next(left, None) is not None:
            act()
        return usual(*arguments, **options)

    monkeypatch.setattr(owner, name, function)


def remove_arrays(step):
    """Leaves the manifest and the index, as `rm -r` may do for a moment."""
    for part in step.glob("state/ocdbt.*"):
        shutil.rmtree(part)


def replace(step):
    step_folders.discard(step)
    jd.checkpoint.save(step.parent, int(step.name), state_of(2))


MOMENTS = {
    "checksums": (verified_files, "fetch_arrays"),
    "shapes": (ocp.StandardCheckpointHandler, "metadata"),
    "arrays": (ocp.PyTreeCheckpointHandler, "restore"),
}


@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.parametrize("change", [step_folders.discard, remove_arrays, replace])
def test_a_snapshot_that_changes_while_it_is_read_is_rejected(
    tmp_path, monkeypatch, moment, change
):
    jd.checkpoint.save(tmp_path, 8, state_of(1))
    before(monkeypatch, *MOMENTS[moment], lambda: change(tmp_path / "8"))
    with pytest.raises(jd.Refused, match="step 8 refused"):
        read_snapshot(tmp_path, 8)


def test_zeros_in_place_of_removed_arrays_are_not_returned(tmp_path, monkeypatch):
    def read(*_):
        remove_arrays(tmp_path / "8")
        return {"0": jnp.zeros(2000)}

    jd.checkpoint.save(tmp_path, 8, state_of(1))
    monkeypatch.setattr(orbax_arrays, "read", read)
    with pytest.raises(jd.Refused, match="removed or changed while it was read"):
        read_snapshot(tmp_path, 8)


@pytest.mark.parametrize("kind", [ValueError, OSError, Exception])
def test_an_error_with_intact_files_keeps_its_traceback(tmp_path, monkeypatch, kind):
    def fail():
        raise kind("a bug")

    jd.checkpoint.save(tmp_path, 8, state_of(1))
    before(monkeypatch, *MOMENTS["arrays"], fail)
    with pytest.raises(kind, match=r"^a bug$"):
        read_snapshot(tmp_path, 8)


@pytest.mark.parametrize("moment", MOMENTS)
def test_the_reader_of_a_running_run_gets_its_newer_step(tmp_path, monkeypatch, moment):
    jd.checkpoint.save(tmp_path, 1, state_of(1))
    before(
        monkeypatch, *MOMENTS[moment], lambda: jd.checkpoint.save(tmp_path, 2, state_of(2), keep=1)
    )
    restored = jd.checkpoint.restore(tmp_path, state_of(0))
    assert (restored.step, restored.refused) == (2, ())
    np.testing.assert_array_equal(restored.state["w"], state_of(2)["w"])


def test_a_reader_that_is_always_too_slow_gives_up(tmp_path, monkeypatch):
    def save():
        jd.checkpoint.save(tmp_path, max(jd.checkpoint.steps(tmp_path)) + 1, state_of(1), keep=1)

    jd.checkpoint.save(tmp_path, 1, state_of(1))
    monkeypatch.setattr(reading, "MAX_REMOVED_STEPS", 1)
    before(monkeypatch, *MOMENTS["checksums"], save, times=5)
    with pytest.raises(jd.Refused, match="step 2 refused"):
        jd.checkpoint.restore(tmp_path, state_of(0))


def test_a_stamp_that_is_removed_while_it_is_read_is_unknown(tmp_path, monkeypatch):
    def stale():
        raise OSError(errno.ESTALE, "Stale file handle")

    shared = Shared(tmp_path, has_checkpoints=True)
    folder = shared.path(message_headers.snapshot_folder(0))
    jd.checkpoint.save(folder, 8, state_of(1), extra={"version": "a"})

    def version():
        return (Transport(shared, 0).answer(Read(SNAPSHOTS, 8, 0)) or Header()).version

    assert version() == "a"
    before(monkeypatch, manifest, "read", stale)
    assert version() == ""
    before(monkeypatch, manifest, "read", lambda: step_folders.discard(folder / "8"))
    assert version() == ""


TWO_READERS = """
import os, pathlib, jax, numpy as np
from jaxdist.processes import coordinator
coordinator.join()
import jaxdist as jd
from jaxdist.checkpoint import orbax_arrays, step_folders

folder, read = pathlib.Path(os.environ["FOLDER"]), orbax_arrays.read

def late(root, step, targets):
    if jax.process_index() == 1 and step == 2:
        step_folders.discard(folder / "2")
    return read(root, step, targets)

orbax_arrays.read = late
whole = jax.NamedSharding(jax.sharding.Mesh(jax.devices(), "all"), jax.P())
like = {"w": jax.ShapeDtypeStruct((2000,), np.float32, sharding=whole)}
print("step", jd.checkpoint.restore(folder, like).step)
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.essential
def test_all_processes_give_up_a_step_that_one_could_not_read(tmp_path):
    for step in (1, 2):
        jd.checkpoint.save(tmp_path, step, state_of(step))
    for out, err in runs.together(TWO_READERS, FOLDER=str(tmp_path)):
        assert "step 1" in out
        assert "Traceback" not in err
