"""The lock of a site shows the others whether it is running."""

import fcntl
import json
import threading
import time

import pytest

from jaxdist.processes import folder_lock
from jaxdist.sites.folder import presence
from jaxdist.storage import lease, paths

# When a site looks, the token and the time in the lock, and whether its owner counts as running.
LOOKS = {
    "not renewed": [(0, "a", 500, True), (19, "a", 500, True), (21, "a", 500, False)],
    "renewed again": [(0, "a", 500, True), (21, "a", 500, False), (23, "a", 522, True)],
    "died between two looks": [(0, "a", 500, True), (600, "a", 800, False)],
    "alive with a slow clock": [(0, "a", 500, True), (1e6, "a", 1e6, True)],
    "restarted on another host": [(0, "a", 500, True), (600, "b", 501, True)],
    "clock set back": [(0, "a", 500, True), (600, "a", 100, True)],
}


def test_a_lock_in_a_bucket_is_abandoned_twenty_seconds_after_its_last_renewal(tmp_path):
    root = paths.folder(f"memory://{tmp_path.name}")
    watch = presence.Presence(root)
    for site, (name, looks) in enumerate(LOOKS.items()):
        assert not watch.is_running(site, 0)
        for now, token, written, is_running in looks:
            lock = json.dumps({"token": token, "time": float(written)})
            paths.write(presence.lock_folder(root, site) / lease.LOCK, lock)
            assert watch.is_running(site, now) == is_running, name


def test_no_site_is_taken_for_dead_because_the_store_was_down(tmp_path, monkeypatch):
    root = paths.folder(f"memory://{tmp_path.name}")
    watch = presence.Presence(root)
    write = paths.write
    recovered = threading.Semaphore(0)
    write(presence.lock_folder(root, 1) / lease.LOCK, '{"beat": 0}')
    assert watch.is_running(1, 0)
    monkeypatch.setattr(lease, "RENEW_SECONDS", 0.02)
    with lease.hold_lease(presence.lock_folder(root, 0)):
        monkeypatch.setattr(paths, "write", lambda *_: (tmp_path / "missing").read_bytes())
        time.sleep(0.1)
        monkeypatch.setattr(paths, "write", lambda *given: (write(*given), recovered.release()))
        assert all(recovered.acquire(timeout=30) for _ in range(2))
        assert watch.is_running(1, 60)
    assert not watch.is_running(1, 61)


@pytest.mark.parametrize(("folder", "file"), [(0o755, 0o644), (0o2770, 0o660)])
def test_a_shared_lock_is_open_to_the_users_of_its_folder(tmp_path, folder, file):
    tmp_path.chmod(folder)
    for is_shared, mode in (False, 0o600), (True, file):
        with folder_lock.lock_folder(tmp_path, is_shared=is_shared):
            assert (tmp_path / lease.LOCK).stat().st_mode & 0o7777 == mode


def test_sites_that_watch_a_lock_do_not_keep_its_owner_from_restarting(tmp_path):
    with (tmp_path / lease.LOCK).open("w+") as watcher:
        fcntl.flock(watcher, fcntl.LOCK_SH)
        threading.Timer(0.2, watcher.close).start()
        with folder_lock.lock_folder(tmp_path) as assert_lock_held:
            assert_lock_held()
