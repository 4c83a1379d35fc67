"""A bucket is reported as clean only if it has no old version or upload with erased content."""

from datetime import UTC, datetime
from io import BytesIO
from itertools import combinations
from types import SimpleNamespace

import pytest

from cluster.backup.storage import RetainedCopies

errors = pytest.importorskip("botocore.exceptions")
s3 = pytest.importorskip("cluster.backup.s3")

_OPTIONAL = (
    *("list_object_versions", "delete_version", "get_bucket_versioning"),
    *("list_multipart_uploads", "abort_multipart_upload"),
)
_OLD, _NEW = "prod/1.records/000.jsonl.zst", "prod/1.records/000.r1.jsonl.zst"
_FOREIGN = "prod/notes.txt", "prod2/1.records/000.jsonl.zst"


class Bucket:
    """A model of boto3's client for one bucket. A body of None is a delete marker."""

    def __init__(self, versioning, denied=()):
        self.versioning, self.denied = versioning, denied
        self.versions, self.uploads, self.serial = {}, set(), 0

    def _allow(self, operation):
        if operation in self.denied:
            raise errors.ClientError({"Error": {"Code": "AccessDenied"}}, operation)

    def put_object(self, Key, Body, **_):  # noqa: N803 (boto3 names them)
        self.serial += 1
        version = f"v{self.serial}" if self.versioning == "Enabled" else "null"
        versions = self.versions.setdefault(Key, {})
        versions.pop(version, None)
        versions[version] = Body
        return {"VersionId": version} if self.versioning == "Enabled" else {}

    def upload_fileobj(self, file, Key, **_):  # noqa: N803
        self.put_object(Key, file.read())

    def get_object(self, Key, **_):  # noqa: N803
        if Key not in self.current():
            raise errors.ClientError({"Error": {"Code": "NoSuchKey"}}, "get_object")
        return {"Body": BytesIO(self.current()[Key])}

    def delete_object(self, Key, VersionId=None, **_):  # noqa: N803
        if VersionId is not None:
            self._allow("delete_version")
        elif self.versioning:
            return self.put_object(Key, None) | {"DeleteMarker": True}
        del self.versions[Key][VersionId or "null"]
        return {}

    def get_bucket_versioning(self, **_):
        self._allow("get_bucket_versioning")
        return {"Status": self.versioning} if self.versioning else {}

    def abort_multipart_upload(self, Key, **_):  # noqa: N803
        self._allow("abort_multipart_upload")
        self.uploads.remove(Key)

    def get_paginator(self, operation):
        def paginate(Prefix="", **_):  # noqa: N803
            self._allow(operation)
            if operation == "list_multipart_uploads":
                # As in MinIO, a prefix matches only a complete key.
                keys = [key for key in sorted(self.uploads) if Prefix in ("", key)]
                return [{"Uploads": [{"Key": key, "UploadId": "1"}]} for key in keys]
            pages, at = [], datetime(2026, 1, 1, tzinfo=UTC)
            for key in (key for key in self.versions if key.startswith(Prefix)):
                for age, (version, body) in enumerate(reversed(self.versions[key].items())):
                    entry = {"Key": key, "VersionId": version, "IsLatest": not age}
                    kind = "DeleteMarkers" if body is None else "Versions"
                    if operation == "list_objects_v2":
                        kind = "Contents" if body is not None and not age else "Hidden"
                    pages.append({kind: [entry | {"LastModified": at, "Size": len(body or b"")}]})
            return pages

        return SimpleNamespace(paginate=paginate)

    def current(self):
        newest = {key: [*bodies.values()][-1] for key, bodies in self.versions.items() if bodies}
        return {key: body for key, body in newest.items() if body is not None}

    def bodies(self):
        return [body for bodies in self.versions.values() for body in bodies.values()]


def storage_in(monkeypatch, bucket):
    client = SimpleNamespace(meta=SimpleNamespace(events=SimpleNamespace(register=lambda *_: None)))
    session = SimpleNamespace(client=lambda *_, **__: client)
    monkeypatch.setattr(s3.boto3.session, "Session", lambda: session)
    storage = s3.S3("bucket", "prod")
    storage._client = bucket
    return storage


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
        return storage.remove_retained_copies(lambda _: None)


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
