"""A save takes no memory on the devices, and on a full host only that of a few arrays."""

import threading
import weakref

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import jaxdist as jd
from jaxdist.checkpoint import async_save, checkpoint, host_copies, orbax_arrays, step_folders
from jaxdist.checkpoint.async_save import open_saver
from jaxdist.utils import host_memory


def state():
    where = jax.NamedSharding(jd.make_mesh((2,), ("worker",)), jax.P("worker"))
    draw = np.random.default_rng(0)
    return [jax.device_put(draw.normal(size=(2, 500)).astype("f"), where) for _ in range(6)]


def buffers():
    return {s.data.unsafe_buffer_pointer() for x in jax.live_arrays() for s in x.addressable_shards}


def test_an_asynchronous_save_of_a_large_state_makes_no_array_on_the_devices(tmp_path, monkeypatch):
    monkeypatch.setattr(async_save, "DEVICE_COPY_BYTES", 6 * 500 * 4 - 1)
    arrays, real, during = state(), orbax_arrays.write, []

    def write(folder, given, *, copied):
        real(folder, given, copied=lambda: (during.append(buffers()), copied()))

    monkeypatch.setattr(orbax_arrays, "write", write)
    before = buffers()
    with open_saver(tmp_path) as saver:
        saver.save(1, arrays)
    assert during[0] <= before
    np.testing.assert_array_equal(checkpoint.restore(tmp_path, arrays).state, arrays)


@pytest.mark.parametrize(
    ("free", "variable", "waits"),
    [(10**6, "", False), (30_000, "", True), (10**6, "0", True), (30_000, "1", False)],
)
def test_a_save_is_synchronous_if_the_host_is_full_or_the_user_asks_for_it(
    tmp_path, monkeypatch, free, variable, waits
):
    threads = []
    monkeypatch.setenv("JAXDIST_ASYNC_SAVES", variable)
    monkeypatch.setattr(host_copies, "SMALL_BYTES", 0)
    monkeypatch.setattr(host_memory, "available_bytes", lambda: free)
    monkeypatch.setattr(checkpoint, "write", lambda *_, **__: threads.append(threading.get_ident()))
    with open_saver(tmp_path) as saver:
        saver.save(1, state())  # 24,000 bytes
    assert (threads == [threading.get_ident()]) == waits


def test_another_value_of_the_switch_is_rejected(tmp_path, monkeypatch):
    monkeypatch.setenv("JAXDIST_ASYNC_SAVES", "no")
    with pytest.raises(jd.Refused, match="JAXDIST_ASYNC_SAVES='no': expected 0 or 1"):
        open_saver(tmp_path).__enter__()


def test_a_synchronous_save_drops_each_piece_before_it_copies_the_one_after_next(
    tmp_path, monkeypatch
):
    """JAX keeps the host's copy of an array in that array, so none of them may stay."""
    arrays, real, made, alive = state(), host_copies.alias, [], []

    def alias(x):
        alive.append(sum(reference() is not None for reference in made))
        made.append(weakref.ref(new := real(x)))
        return new

    monkeypatch.setattr(host_copies, "alias", alias)
    monkeypatch.setattr(orbax_arrays, "CONCURRENT_BYTES", 4000 // jax.local_device_count())
    checkpoint.save(tmp_path, 1, arrays)
    assert len(alive) == 6
    assert max(alive) <= 1
    assert step_folders.steps(tmp_path) == [1]
    like = jax.tree.map(jnp.zeros_like, arrays)
    np.testing.assert_array_equal(checkpoint.restore(tmp_path, like).state, arrays)


V1 = "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"
V2 = "memory.max", "memory.current", ""


@pytest.mark.parametrize(
    ("line", "folder", "names"),
    [
        ("0::/slurm/job_7/task_0", "slurm/job_7", V2),
        ("0::/kubepods/pod1", "", V2),
        ("5:cpu,cpuacct:/\n4:memory:/slurm/job_7", "memory/slurm/job_7", V1),
    ],
)
def test_the_free_memory_is_that_of_the_job_without_its_cached_files(
    tmp_path, monkeypatch, line, folder, names
):
    limit, usage, prefix = names
    (tmp_path / "self").write_text(f"{line}\n")
    (tmp_path / folder / "task_0").mkdir(parents=True)
    (tmp_path / folder / "task_0" / limit).write_text("max\n")
    (tmp_path / folder / limit).write_text("1000\n")
    (tmp_path / folder / usage).write_text("900\n")
    stat = f"anon 600\n{prefix}active_file 50\n{prefix}inactive_file 250\n"
    (tmp_path / folder / "memory.stat").write_text(stat)
    monkeypatch.setattr(host_memory, "GROUPS", tmp_path)
    monkeypatch.setattr(host_memory, "MEMBERSHIPS", tmp_path / "self")
    assert host_memory.available_bytes() == 400


@pytest.mark.parametrize(("neighbors", "fits"), [(1, True), (2, True), (3, False)])
def test_the_processes_of_a_host_share_its_free_memory(neighbors, fits, monkeypatch):
    def gather_hosts(name, hostname):
        return [hostname] * neighbors + ["another host"] * (4 - neighbors)

    share = 2 * host_copies.SMALL_BYTES
    free = 2.5 * share / host_copies.MAX_FREE_MEMORY_FRACTION
    monkeypatch.setattr(jax, "process_count", lambda: 4)
    monkeypatch.setattr(host_copies.coordinator, "rank_and_size", lambda: (0, 4))
    monkeypatch.setattr(host_copies.coordinator, "all_gather_json", gather_hosts)
    monkeypatch.setattr(host_memory, "available_bytes", lambda: free)
    assert host_copies.has_room(4 * share) == fits
