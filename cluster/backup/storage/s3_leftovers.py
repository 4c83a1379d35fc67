"""Removes the copies that an S3 bucket keeps of deleted files: old versions and unfinished uploads.

Rules
-----
1. A bucket counts as clean only if it has listed its versions, or has reported that versioning was
   never enabled. A request that is denied or not implemented proves nothing.
2. Delete markers are deleted last, and only those of objects that have no old version left.
   Otherwise that version would become the current one.
3. The old versions of the manifest are deleted too, because they have the SHA-256 of the files that
   held the erased content.
4. If a file that the backup needs was deleted or overwritten, an old version is its only intact
   copy. So the caller checks the files that have old versions, before any version is deleted.
5. Object Lock always retains a follower's latest versions. That must not keep the released locks
   and markers, or every listing would have to skip them.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, NamedTuple

from botocore.exceptions import ClientError

from cluster.backup.steps import Steps
from cluster.backup.storage.backends import RetainedCopies
from kvnode.views.formatting import format_count, format_time

#: Stop after this many rejected deletes. Object Lock may protect thousands of versions.
_REJECTED_DELETES_MAX: Final = 20
#: The size of a page of the listing, which takes about 0.2 s of CPU time.
_VERSIONS_PER_STEP: Final = 1000
_VERSION_PERMISSIONS: Final = "s3:ListBucketVersions and s3:DeleteObjectVersion"


class _Version(NamedTuple):
    written_at: datetime
    key: str
    id: str


@dataclass
class LeftoverRemover:
    """Cleans one backup's prefix. Errors other than rejected requests are left to the caller."""

    client: Any
    bucket: str
    prefix: str
    #: Returns whether a key belongs to the backup, and whether it belongs to a lock.
    is_backup_file: Callable[[str], bool]
    is_lock: Callable[[str], bool]
    #: Raises OSError if the backup's lock has been lost.
    require_lock: Callable[[], None]
    result: RetainedCopies = field(default_factory=RetainedCopies)

    def abort_uploads(self) -> None:
        """Abort the multipart uploads that killed runs have left."""
        try:
            # With a prefix, MinIO lists only the uploads whose key equals that prefix.
            pages = self.client.get_paginator("list_multipart_uploads").paginate(Bucket=self.bucket)
            uploads = [upload for page in pages for upload in page.get("Uploads", ())]
        except ClientError as error:
            self.result.problems.append(
                f"cannot check bucket {self.bucket} for unfinished uploads ({_reason(error)}), "
                "which may have erased content; allow s3:ListBucketMultipartUploads"
            )
            return
        reasons = []
        for upload in (upload for upload in uploads if self.is_backup_file(upload["Key"])):
            abort = self.client.abort_multipart_upload
            if reason := self._try(abort, Key=upload["Key"], UploadId=upload["UploadId"]):
                reasons.append(reason)
            else:
                self.result.removed_count += 1
        if reasons:
            self.result.problems.append(
                f"bucket {self.bucket} keeps {format_count(len(reasons), 'unfinished upload')} "
                f"({reasons[0]}), which may have erased content; allow s3:AbortMultipartUpload"
            )

    def delete_old_versions(
        self, check: Callable[[set[str]], None], *, has_seen_version_id: bool
    ) -> Steps[None]:
        """Delete the old versions of the backup's objects. The caller's lock object must exist."""
        versions: list[_Version] = []
        markers: list[_Version] = []
        is_listed, reason = False, "the server ignores the request"
        try:
            for number, (entry, is_marker) in enumerate(self._list_versions(), 1):
                is_listed = True
                if number % _VERSIONS_PER_STEP == 0:
                    yield
                if is_marker or not entry["IsLatest"]:
                    version = _Version(entry["LastModified"], entry["Key"], entry["VersionId"])
                    (markers if is_marker else versions).append(version)
        except ClientError as error:
            is_listed, reason = False, _reason(error)
        if not is_listed:
            self._explain_unlisted_versions(reason, has_seen_version_id=has_seen_version_id)
            return
        files = [version for version in versions if self.is_backup_file(version.key)]
        check({version.key.removeprefix(self.prefix) for version in files})
        remaining, reason = yield from self._delete_versions(files)
        self.result.removed_count += len(files) - len(remaining)
        if remaining:
            oldest = format_time(round(1000 * remaining[0].written_at.timestamp()))
            self.result.problems.append(
                f"bucket {self.bucket} keeps {format_count(len(remaining), 'old version')} of the "
                f"backup's files ({reason}), which may have erased content. The oldest was written "
                f"at {oldest} UTC; allow s3:DeleteObjectVersion, or wait until Object Lock "
                "releases them"
            )
        # Locks and delete markers hold no content, so those that remain are not reported.
        locks = [lock for lock in versions if self.is_lock(lock.key)]
        remaining_locks, _ = yield from self._delete_versions(locks)
        retained = {version.key for version in (*remaining, *remaining_locks)}
        yield from self._delete_versions([mark for mark in markers if mark.key not in retained])

    def _list_versions(self) -> Iterator[tuple[dict[str, Any], bool]]:
        """Yield each version of the backup's files and locks, and whether it is a delete marker."""
        paginator = self.client.get_paginator("list_object_versions")
        for page in paginator.paginate(Bucket=self.bucket, Prefix=self.prefix):
            for kind in ("Versions", "DeleteMarkers"):
                for entry in page.get(kind, ()):
                    if self.is_backup_file(entry["Key"]) or self.is_lock(entry["Key"]):
                        yield entry, kind == "DeleteMarkers"

    def _delete_versions(self, versions: list[_Version]) -> Steps[tuple[list[_Version], str]]:
        """Delete versions, oldest first. Returns those that remain, and the first reason why."""
        remaining: list[_Version] = []
        first_reason = ""
        for version in sorted(versions):
            yield
            if len(remaining) >= _REJECTED_DELETES_MAX:
                remaining.append(version)
            elif why := self._try(self.client.delete_object, Key=version.key, VersionId=version.id):
                remaining.append(version)
                first_reason = first_reason or why
        return remaining, first_reason

    def _explain_unlisted_versions(self, reason: str, *, has_seen_version_id: bool) -> None:
        try:
            if "Status" not in self.client.get_bucket_versioning(Bucket=self.bucket):
                # Some servers without versioning, such as Garage, send version ids anyway.
                return
            is_versioned = True
        except ClientError:
            is_versioned = has_seen_version_id
        problem = (
            f"bucket {self.bucket} keeps old versions of the backup's files, which may have erased "
            "content, and they cannot be listed"
            if is_versioned
            else f"cannot check whether bucket {self.bucket} keeps old versions with erased content"
        )
        self.result.problems.append(f"{problem} ({reason}); allow {_VERSION_PERMISSIONS}")

    def _try(self, delete: Callable[..., object], **arguments: str) -> str:
        """Send a request that deletes something. Returns why it was rejected, or ""."""
        self.require_lock()
        try:
            delete(Bucket=self.bucket, **arguments)
        except ClientError as error:
            is_gone = error.response.get("Error", {}).get("Code") in (
                "NoSuchUpload",
                "NoSuchVersion",
            )
            return "" if is_gone else _reason(error)
        return ""


def _reason(error: ClientError) -> str:
    details = error.response.get("Error", {})
    return str(details.get("Message", "").rstrip(".") or details.get("Code") or "rejected")
