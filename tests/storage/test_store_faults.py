"""Stores that refuse or are down get one line with the cause, and a save costs few requests."""

import dataclasses
import errno
import types

import huggingface_hub
import jax.numpy as jnp
import pytest
from stand_ins import object_stores

import jaxdist as jd
from jaxdist.errors import NoRoom
from jaxdist.models.pretrained import hub
from jaxdist.storage import lease, paths, retries


@pytest.fixture
def bucket():
    """The traffic of an S3 server, which answers 403 to the methods in its `denied`."""
    traffic = object_stores.Traffic()
    traffic.denied, traffic.requests, around = (), [], traffic.around

    def denying(application):
        def served(environ, start_response):
            traffic.requests.append(environ["REQUEST_METHOD"])
            if environ["REQUEST_METHOD"] not in traffic.denied:
                return around(application)(environ, start_response)
            start_response("403 Forbidden", [])
            if environ["REQUEST_METHOD"] == "HEAD":  # its answer must have no body
                return []
            return [b"<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>"]

        return served

    traffic.around = denying
    with object_stores.serving("s3", traffic):
        yield traffic


@pytest.mark.medium
def test_a_bucket_that_forbids_deleting_or_all_is_rejected_before_anything_is_written(bucket):
    folder, bucket.denied = paths.folder(object_stores.fresh("s3")), ["DELETE"]
    with (
        pytest.raises(jd.Refused, match="you may not delete .* s3:DeleteObject"),
        lease.hold_lease(folder),
    ):
        pass
    assert not paths.children(folder)
    bucket.denied = ["HEAD", "GET"]
    with pytest.raises(jd.Refused, match="does not accept your credentials"):
        paths.folder(object_stores.fresh("s3"))


@pytest.mark.medium
def test_a_read_is_one_request_and_a_save_with_its_pruning_few(bucket):
    url = object_stores.fresh("s3")
    folder = paths.folder(url)
    for step in range(4):
        bucket.requests.clear()
        jd.checkpoint.save(folder, step, {"w": jnp.ones(3)}, keep=2)
    assert len(bucket.requests) <= 22
    assert jd.checkpoint.steps(folder) == [2, 3]
    bucket.requests.clear()
    paths.read(folder / "3" / "manifest.json")
    assert bucket.requests == ["GET"]


def test_a_permission_error_is_not_retried(monkeypatch):
    def forbidden(path):
        raise OSError("Forbidden: b/bucket/o\nsomebody does not have storage.objects.create access")

    monkeypatch.setattr(retries.time, "sleep", lambda seconds: pytest.fail("it was tried again"))
    with pytest.raises(PermissionError, match="storage.objects.create"):
        retries.add_retries(lambda path: True, forbidden)("gs://bucket/run")


def test_a_zonal_bucket_is_rejected():
    from gcsfs import extended_gcsfs as gcs

    # Not initialized, so it asks no server. The answers are those of the installed version.
    store = object.__new__(gcs.ExtendedGcsFileSystem)
    if hasattr(gcs, "BucketLayout"):
        zonal = dataclasses.replace(gcs.BucketLayout.UNKNOWN, storage_class=gcs.StorageClass.RAPID)
        store._sync_lookup_bucket_layout = {"rapid": zonal}.get
    else:
        store._sync_lookup_bucket_type = {"rapid": gcs.BucketType.ZONAL_HIERARCHICAL}.get
    with pytest.raises(jd.Refused, match="zonal bucket .* choose a regional"):
        paths.check_store(types.SimpleNamespace(fs=store, path="rapid/run"))


def test_a_full_disk_of_the_hub_s_cache_is_named(monkeypatch):
    def full(name, **options):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(huggingface_hub, "snapshot_download", full)
    with pytest.raises(NoRoom, match="is full; free some space, or set HF_HUB_CACHE"):
        hub.folder_of("some/model")
