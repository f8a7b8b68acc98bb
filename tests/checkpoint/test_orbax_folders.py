"""Checkpoints below folders whose names are patterns for `glob`."""

import shutil

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import runs

from jaxdist import checkpoint
from jaxdist.checkpoint import chunk_files, orbax_arrays, orbax_folders
from jaxdist.cli import main
from jaxdist.storage import manifest

STATE = {"a": np.random.default_rng(0).normal(size=(64, 64)).astype(np.float32), "b": np.int32(3)}

LARGE = {"max_decoded_node_bytes": 100_000_000}


def assert_restored(folder):
    restored = checkpoint.restore(folder, jax.tree.map(jnp.zeros_like, STATE))
    assert restored.step == 1
    assert all(np.array_equal(restored.state[name], STATE[name]) for name in STATE)


@pytest.mark.parametrize("name", ["hidden=[32]", "*", "a?b", "[!x]", "**"])
def test_a_checkpoint_below_any_folder_is_restored(tmp_path, monkeypatch, name):
    folder = tmp_path / name / "checkpoints"
    monkeypatch.chdir(tmp_path)
    checkpoint.save(f"{name}/checkpoints", 1, jax.tree.map(jnp.asarray, STATE))
    assert_restored(folder)
    # The same files, under a name without patterns and behind a link.
    (tmp_path / "link").symlink_to(tmp_path / name)
    assert_restored(tmp_path / "link" / "checkpoints")
    folder.rename(tmp_path / "plain")
    assert_restored(tmp_path / "plain")


@pytest.mark.parametrize("name", ["hidden=[32]", "plain"])
def test_a_step_whose_parts_were_never_merged_is_restored_and_not_changed(
    tmp_path, monkeypatch, name
):
    folder = tmp_path / name
    checkpoint.save(folder, 1, jax.tree.map(jnp.asarray, STATE))
    state = folder / "1" / "state"
    (state / orbax_folders.INDEX).unlink()
    shutil.rmtree(state / "d")
    manifest.write(folder / "1")
    before = {file: file.stat() for file in folder.rglob("*")}
    (tmp_path / "[tmp]").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "[tmp]"))
    assert_restored(folder)
    assert {file: file.stat() for file in folder.rglob("*")}.keys() == before.keys()
    assert not manifest.find_fault(folder / "1")
    with orbax_folders.open_merged_view(folder, 1) as view:
        written = [p for p in (view / "1").rglob("*") if p.is_file() and not p.is_symlink()]
        # The arrays are referred to, not copied.
        assert sum(p.stat().st_size for p in written) < STATE["a"].nbytes / 4


@pytest.mark.medium
def test_a_table_whose_number_of_rows_is_a_prime_gets_few_chunks(tmp_path, monkeypatch):
    monkeypatch.setattr(orbax_arrays, "LEAST_BYTES", 100_000)
    table = {"table": jnp.arange(1009 * 64.0).reshape(1009, 64)}
    checkpoint.save(tmp_path, 1, table)
    chunks = [name for name in chunk_files.locate_chunks(tmp_path / "1/state") if ".z" not in name]
    assert len(chunks) == 3
    restored = checkpoint.restore(tmp_path, jax.tree.map(jnp.zeros_like, table))
    np.testing.assert_array_equal(restored.state["table"], table["table"])


def test_an_index_of_large_nodes_is_rewritten_next_to_the_step(tmp_path, monkeypatch):
    """So were the steps of earlier releases, with a chunk for each row of some tables."""
    state = jax.tree.map(jnp.asarray, STATE)
    with monkeypatch.context() as before:
        before.setattr(orbax_folders, "CONFIG", orbax_folders.CONFIG | LARGE)
        checkpoint.save(tmp_path, 1, state)
    monkeypatch.setitem(orbax_folders.CONFIG, "max_decoded_node_bytes", 100)
    with orbax_folders.open_merged_view(tmp_path, 1) as view:
        assert view != tmp_path
    assert_restored(tmp_path)
    checkpoint.save(tmp_path, 2, state)
    with orbax_folders.open_merged_view(tmp_path, 2) as view:
        assert view == tmp_path


@pytest.mark.slow
@pytest.mark.processes
def test_two_processes_that_are_killed_in_such_a_folder_resume(tmp_path):
    config, folder = runs.small(tmp_path), tmp_path / "job[1]" / "hidden=[64, 64]"
    code, _, err = runs.ended(runs.launch(config, folder, "--steps", "12", plan="kill:1@step=9"))
    assert code == 0, err
    assert main.main(["train", config, "--steps", "12", "--workdir", str(tmp_path / "whole")]) == 0
    then, now = runs.lines(tmp_path / "whole"), runs.lines(folder)
    losses = [[line["loss"] for line in lines] for lines in (then, now)]
    np.testing.assert_allclose(*losses, rtol=1e-5)
    assert main.main(["eval", str(folder)]) == 0
