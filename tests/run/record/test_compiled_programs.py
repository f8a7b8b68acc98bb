"""A restart finds the programs that its run has compiled, and only those that this user signed."""

import os

import jax
import jax.numpy as jnp
import pytest
import runs

from jaxdist.cli import main
from jaxdist.run.record import compiled_programs, signatures
from jaxdist.storage import paths


@pytest.fixture(autouse=True)
def no_other_cache(monkeypatch):
    before = jax.config.jax_compilation_cache_dir
    jax.config.update("jax_compilation_cache_dir", None)
    monkeypatch.setattr(compiled_programs, "COMPLETE_SECONDS", 0)
    yield
    assert jax.config.jax_compilation_cache_dir is None, "it is as it was before"
    jax.config.update("jax_compilation_cache_dir", before)
    compiled_programs.compilation_cache.reset_cache()


def compile_in(folder):
    """Compiles a program as a new process would, and returns the files that the folder has then."""
    jax.clear_caches()
    with compiled_programs.caching_programs(folder) as keep:
        assert jax.jit(lambda x: jnp.sin(x) * 3)(jnp.float32(0)) == 0
        keep()
    files = (folder / "compiled").glob("*") if (folder / "compiled").exists() else ()
    return {file.name: (file.stat().st_ino, file.read_bytes()) for file in files}


@pytest.mark.slow
def test_a_program_is_compiled_once_for_all_starts_of_a_run(tmp_path):
    first = compile_in(tmp_path)
    assert any(name.startswith("jit__lambda") for name in first)
    assert (tmp_path / "compiled").stat().st_mode & 0o777 == 0o700
    assert compile_in(tmp_path) == first, "nothing was compiled, so nothing was written"


@pytest.mark.parametrize("change", ["a byte", "another key", "another machine", "half"])
def test_a_program_that_this_user_did_not_sign_here_is_not_run(tmp_path, monkeypatch, change):
    first = compile_in(tmp_path)
    for file in (tmp_path / "compiled").iterdir():
        content = file.read_bytes()
        if change == "a byte":
            file.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
        elif change == "half":
            file.write_bytes(content[: len(content) // 2])
    if change == "another key":
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    if change == "another machine":
        monkeypatch.setattr(signatures, "_describe_instruction_set", lambda: "other")
    again = compile_in(tmp_path)
    assert again.keys() == first.keys()
    assert all(again[name][0] != first[name][0] for name in first), "all were compiled again"


def compile_in_bucket(name, cache_home):
    """Like `compile_in` for a run in object storage; returns the inodes of all programs on this host."""
    jax.clear_caches()
    with compiled_programs.caching_programs(paths.folder(f"memory://bucket/{name}")) as keep:
        assert jax.jit(lambda x: jnp.sin(x) * 3)(jnp.float32(0)) == 0
        keep()
    return {file: file.stat().st_ino for file in cache_home.glob("jaxdist/compiled/*/*")}


@pytest.mark.medium
def test_a_run_in_a_bucket_keeps_its_programs_on_the_host_while_it_is_in_use(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    first = compile_in_bucket("a", tmp_path)
    (folder,) = {file.parent for file in first}
    os.utime(folder, (0, 0))
    assert compile_in_bucket("a", tmp_path) == first, "nothing was compiled, so nothing was written"
    assert compile_in_bucket("b", tmp_path).keys() > first.keys()

    os.utime(folder, (0, 0))
    assert compile_in_bucket("b", tmp_path).keys().isdisjoint(first)


def test_a_run_in_a_bucket_needs_no_cache_folder(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    assert compile_in_bucket("a", tmp_path) == {}


def test_a_cache_of_the_user_is_left_alone(tmp_path):
    jax.config.update("jax_compilation_cache_dir", str(tmp_path / "theirs"))
    try:
        assert compile_in(tmp_path) == {}
    finally:
        jax.config.update("jax_compilation_cache_dir", None)


def test_the_program_cache_can_be_switched_off(tmp_path):
    jax.config.update("jax_enable_compilation_cache", False)
    try:
        assert compile_in(tmp_path) == {}
    finally:
        jax.config.update("jax_enable_compilation_cache", True)


@pytest.mark.medium
def test_a_run_that_ends_before_its_first_checkpoint_has_kept_its_step(tmp_path):
    arguments = [
        "train",
        runs.small(tmp_path),
        "--workdir",
        str(tmp_path / "run"),
        "--spoiled",
        "6",
    ]
    jax.clear_caches()
    assert main.main(arguments) == 1
    assert not list((tmp_path / "run").glob("checkpoints/*"))
    assert list((tmp_path / "run").glob("compiled/*step*"))
