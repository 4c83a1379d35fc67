"""A bucket is reported as clean only if it has no old version or upload with erased content."""

from itertools import combinations

import pytest

from cluster.backup.steps import run_steps
from cluster.backup.storage.backends import RetainedCopies
from tests.support.buckets import Bucket, storage_in

_OPTIONAL = (
    *("list_object_versions", "delete_version", "get_bucket_versioning"),
    *("list_multipart_uploads", "abort_multipart_upload"),
)
_OLD, _NEW = "prod/1.records/000.jsonl.zst", "prod/1.records/000.r1.jsonl.zst"
_FOREIGN = "prod/notes.txt", "prod2/1.records/000.jsonl.zst"


def rewrite_and_clean(monkeypatch, bucket, versioning):
    """Replace a file and the manifest, as an erasure does. Returns the result of the cleanup."""
    storage = storage_in(monkeypatch, bucket)
    for key in (_OLD, "prod/manifest.json"):
        bucket.put_object(key, b"secret")
    for key in 2 * _FOREIGN:
        bucket.put_object(key, b"foreign")
    bucket.uploads = {_NEW, *_FOREIGN}
    bucket.versioning = versioning
    with storage.lock():
        bucket.put_object(_NEW, b"clean")
        storage.write_or_replace_file("manifest.json", b"clean")
        storage.remove_unused_layer_files(keep=[_NEW.removeprefix("prod/")])
        return run_steps(storage.remove_retained_copies(lambda _: None))


@pytest.mark.parametrize("versioning", [None, "Enabled", "Suspended"])
def test_report_is_true_with_any_permissions(monkeypatch, versioning):
    for denied in (some for size in range(6) for some in combinations(_OPTIONAL, size)):
        bucket = Bucket(versioning and "Enabled", denied)
        problems = " ".join(rewrite_and_clean(monkeypatch, bucket, versioning).problems)
        is_versioning_unknown = {"list_object_versions", "get_bucket_versioning"} <= {*denied}
        has_secret = b"secret" in bucket.bodies()
        assert ("keeps" in problems and "old version" in problems) >= has_secret, denied
        assert ("old version" in problems) == (has_secret or is_versioning_unknown), denied
        assert ("upload" in problems) == (_NEW in bucket.uploads), denied
        assert has_secret == bool(versioning and {*denied} & {*_OPTIONAL[:2]}), denied
        expected = {_NEW: b"clean", "prod/manifest.json": b"clean"}
        assert bucket.current() == expected | dict.fromkeys(_FOREIGN, b"foreign"), denied
        assert bucket.bodies().count(b"foreign") == (4 if versioning else 2), denied
        assert {*_FOREIGN} <= bucket.uploads


def test_clean_bucket_has_no_delete_marker_of_a_file(monkeypatch):
    bucket = Bucket("Enabled")
    assert rewrite_and_clean(monkeypatch, bucket, "Enabled") == RetainedCopies(3, [])
    assert not bucket.versions[_OLD]


def test_server_that_ignores_the_request_for_versions_is_not_clean(monkeypatch):
    bucket = Bucket("Enabled")
    list_pages = bucket.get_paginator
    bucket.get_paginator = lambda name: list_pages(name.replace("object_versions", "objects_v2"))
    (problem,) = rewrite_and_clean(monkeypatch, bucket, "Enabled").problems
    assert "they cannot be listed (the server ignores the request)" in problem


def test_problem_names_the_error_code_if_the_server_sends_no_message(monkeypatch):
    bucket = Bucket("Enabled", denied=["delete_version"])
    (problem,) = rewrite_and_clean(monkeypatch, bucket, "Enabled").problems
    assert "(AccessDenied)" in problem


def test_retained_version_keeps_no_released_lock_or_marker(monkeypatch):
    bucket = Bucket("Enabled")
    delete = bucket.delete_object

    def delete_unless_retained(Key, VersionId=None, **_):  # noqa: N803
        bucket.denied = ["delete_version"] * (Key == _OLD)
        return delete(Key, VersionId)

    bucket.delete_object = delete_unless_retained
    with storage_in(monkeypatch, bucket).lock():
        (lock,) = bucket.current()
    (problem,) = rewrite_and_clean(monkeypatch, bucket, "Enabled").problems
    assert "keeps 1 old version" in problem
    assert not bucket.versions[lock]
    assert _OLD not in bucket.current()
