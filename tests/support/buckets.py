"""An S3 bucket in memory, with versions and unfinished uploads."""

from datetime import UTC, datetime
from hashlib import sha256
from io import BytesIO
from types import SimpleNamespace

import pytest

errors = pytest.importorskip("botocore.exceptions")
s3 = pytest.importorskip("cluster.backup.storage.s3")


def _etag(body):
    return sha256(body or b"").hexdigest()


class Bucket:
    """A model of boto3's client for one bucket. A body of None is a delete marker."""

    meta = SimpleNamespace(events=SimpleNamespace(register=lambda *_: None))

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
        return {"ETag": _etag(Body)} | (
            {"VersionId": version} if self.versioning == "Enabled" else {}
        )

    def upload_fileobj(self, file, Key, **_):  # noqa: N803
        self.put_object(Key, file.read())

    def get_object(self, Key, **_):  # noqa: N803
        if Key not in self.current():
            raise errors.ClientError({"Error": {"Code": "NoSuchKey"}}, "get_object")
        return {"Body": BytesIO(self.current()[Key]), "ETag": _etag(self.current()[Key])}

    def head_object(self, Key, **_):  # noqa: N803
        return {"ETag": Bucket.get_object(self, Key)["ETag"]}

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
    session = SimpleNamespace(client=lambda *_, **__: bucket)
    monkeypatch.setattr(s3.boto3.session, "Session", lambda: session)
    return s3.S3("bucket", "prod")
