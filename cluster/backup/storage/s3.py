"""Backups in S3-compatible object storage, through boto3 (the ``s3`` extra).

Credentials, region and endpoint come from boto3's usual sources, such as the AWS_* variables.

Rules
-----
1. A lock allows only one writer at a time. The lock does not use conditional writes, because some
   S3 servers lack them. A writer creates its own lock object and then lists all lock objects.
   Listings are strongly consistent, so if two writers do this at once, at least one sees the
   other's object and backs off.
2. The lock's holder rewrites its lock object periodically. A lock object that is older than
   LOCK_TTL_S, by the server's clock, was left by a process that died. A writer recognises the lock
   objects that it has failed to delete, and does not wait for them.
3. If the holder could not renew its lock for half of LOCK_TTL_S, it stops writing and deleting,
   because another writer may have taken over. That includes boto3's retries, which can outlast
   the lock. A writer can be paused just after this check, so it also replaces the manifest only
   if that is unchanged, and creates it only if there is none. A condition is left out only if a
   test has shown that the server rejects it (``cluster.backup.storage.s3_conditions``).
4. Every upload has a checksum, which buckets with Object Lock require. It is Content-MD5 wherever
   possible, because many compatible servers reject the newer checksum headers.
5. A file is uploaded in one request if S3 allows that. The parts of an unfinished multipart upload
   would keep its content, and not every server lists such uploads reliably.
6. boto3 reads a file of credentials once for each client. So the client is replaced after every
   error other than a missing object.
7. A request outlasts a brief outage (``cluster.backup.storage.s3_outages``). A download that breaks
   off starts again, which boto3 does not do.
"""

import base64
import errno
import hashlib
import os
import secrets
import shutil
import threading
import time
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from math import inf
from typing import IO, Any, Final

import boto3
from boto3.exceptions import Boto3Error
from boto3.s3.transfer import TransferConfig
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.exceptions import (
    BotoCoreError,
    ClientError,
    HTTPClientError,
    IncompleteReadError,
    NoCredentialsError,
)

from cluster.backup.steps import Steps
from cluster.backup.storage.backends import (
    ALL_LAYER_DIRECTORY_SUFFIXES,
    MANIFEST_FILE,
    BackupError,
    BackupLocked,
    RemoteStorage,
    RetainedCopies,
)
from cluster.backup.storage.local_copies import LocalCopies
from cluster.backup.storage.s3_advice import advice_for_exception, advice_for_response
from cluster.backup.storage.s3_conditions import (
    Conditions,
    is_rejected_condition,
    probe_conditions,
    was_retried,
)
from cluster.backup.storage.s3_leftovers import LeftoverRemover
from cluster.backup.storage.s3_outages import OutageRetries
from cluster.keys.key_file import NO_KEYS, BackupKeys
from cluster.spool import Spool
from kvnode.runtime.system import SystemClock

LOCK_TTL_S: Final = 90.0
_LOCK_RENEWAL_INTERVAL_S: Final = 10.0
_LOCK_PREFIX: Final = ".locks/"
_CLIENT_CONFIG: Final = Config(
    connect_timeout=10,
    read_timeout=30,
    retries={"mode": "standard", "total_max_attempts": 4},
    # The manifest has the SHA-256 of every file.
    response_checksum_validation="when_required",
)
#: Without threads, a transfer holds one chunk in memory and stops at once on Ctrl-C. S3 accepts up
#: to 5 GB in one request (rule 5).
_TRANSFER_CONFIG: Final = TransferConfig(use_threads=False, multipart_threshold=5 * 10**9)
_DOWNLOAD_RESTARTS_MAX: Final = 3
_SLOW_PROBE_PAUSE_S: Final = 1.1
_NOT_FOUND_CODES: Final = ("NoSuchKey", "404")
#: Each lock deletes this many expired ones, so that those which cannot be deleted cost little.
_EXPIRED_LOCKS_PER_LOCK_MAX: Final = 4
#: The end of the name of an Amazon S3 directory bucket, which does not support Content-MD5.
_DIRECTORY_BUCKET_SUFFIX: Final = "--x-s3"


class S3(RemoteStorage):
    """Stores a backup under a key prefix in an S3 bucket."""

    is_billed = True
    scrub_interval_ms = 7 * 86_400_000
    recovery_advice = (
        "If the bucket has versioning, restore the object's previous version, or else upload the "
        "file from a copy of the backup"
    )

    def __init__(self, bucket: str, prefix: str, keys: BackupKeys = NO_KEYS) -> None:
        super().__init__(keys)
        self._bucket = bucket
        self._prefix = f"{prefix.strip('/')}/".lstrip("/")
        #: When the last successful renewal of the lock started. The clock includes suspension, in
        #: which the lock expires too.
        self._lock_renewed_at_s = -inf
        self._has_seen_version_id = False
        #: The manifest that was last read or written, and its ETag. None if there was none.
        self._manifest: bytes | None = None
        self._manifest_etag: str | None = None
        #: None until the server has been tested.
        self._conditions: Conditions | None = None
        #: How the names of this writer's lock objects begin, and those that it has not released.
        self._own_lock_prefix = f"{_LOCK_PREFIX}{secrets.token_hex(8)}"
        self._held_locks: set[str] = set()
        self._local_copies: LocalCopies | None = None
        try:
            _ = self._client
        except (BotoCoreError, ValueError) as error:
            raise BackupError(
                f"cannot create an S3 client for {self}: {error}; check the AWS_* variables."
            ) from error

    @cached_property
    def _client(self) -> Any:  # noqa: ANN401 (boto3 creates the class at run time)
        uses_md5 = _should_use_md5(self._bucket)
        sdk_checksums = "when_required" if uses_md5 else "when_supported"
        config = _CLIENT_CONFIG.merge(Config(request_checksum_calculation=sdk_checksums))
        client = boto3.session.Session().client("s3", config=config)
        # A reference cycle would keep the cached files until the next garbage collection.
        check = partial(S3._require_lock_for_attempt, weakref.proxy(self))
        for operation in ("PutObject", "CompleteMultipartUpload", "DeleteObject"):
            client.meta.events.register(f"request-created.s3.{operation}", check)
        client.meta.events.register("needs-retry.s3", OutageRetries().pause_s)
        if uses_md5:
            # ``upload_fileobj`` has no argument for the checksum of each part.
            for operation in ("PutObject", "UploadPart"):
                client.meta.events.register(f"before-call.s3.{operation}", _add_content_md5)
        return client

    def __str__(self) -> str:
        return f"s3://{self._bucket}/{self._prefix}".removesuffix("/")

    def open(self, name: str) -> IO[bytes]:
        copies = self._local_copies
        if copies is None or name == MANIFEST_FILE:
            return self._download(name).as_file()
        while (copy := copies.open(name)) is None:
            copies.add(name, self._download(name))
        return copy

    def keep_local_copies(self) -> None:
        self._local_copies = self._local_copies or LocalCopies()

    def drop_local_copies(self) -> None:
        if self._local_copies:
            self._local_copies.retain(())

    def trim_cache(self, *, keep: Collection[str]) -> None:
        super().trim_cache(keep=keep)
        if self._local_copies:
            self._local_copies.retain(keep)

    def may_have_new_manifest(self) -> bool:
        with suppress(FileNotFoundError), self._translate_errors(MANIFEST_FILE):
            response = self._client.head_object(**self._bucket_and_key_arguments(MANIFEST_FILE))
            return not self._manifest_etag or response.get("ETag") != self._manifest_etag
        return True

    def _download(self, name: str) -> Spool:
        where = self._bucket_and_key_arguments(name)
        try:
            with self._translate_errors(name):
                for _ in range(_DOWNLOAD_RESTARTS_MAX):
                    # A failure of the request itself has been retried already.
                    response = self._client.get_object(**where)
                    with suppress(HTTPClientError, IncompleteReadError):
                        return self._read_body(name, response)
                return self._read_body(name, self._client.get_object(**where))
        except FileNotFoundError:
            if name == MANIFEST_FILE:
                self._manifest = self._manifest_etag = None
            raise

    def _read_body(self, name: str, response: Mapping[str, Any]) -> Spool:
        # Readers keep a file of each layer open for a long time, and an idle download would time
        # out.
        file, body = Spool(), response["Body"]
        try:
            with body:
                file.writelines(iter(lambda: body.read(1024 * 1024), b""))
            if name == MANIFEST_FILE:
                file.seek(0)
                self._manifest, self._manifest_etag = file.read(), response.get("ETag")
            file.seek(0)
        except BaseException:
            file.close()
            raise
        return file

    def write_or_replace_file(self, name: str, content: bytes) -> None:
        self._require_lock()
        with self._translate_errors(name):
            if name == MANIFEST_FILE:
                self._manifest_etag = self._put_manifest(content).get("ETag")
                self._manifest = content
            else:
                self._client.put_object(**self._bucket_and_key_arguments(name), Body=content)

    def _put_manifest(self, content: bytes) -> Mapping[str, Any]:
        """Apply rule 3, and return a response that has the new manifest's ETag."""
        where = self._bucket_and_key_arguments(MANIFEST_FILE)

        def put(conditions: Conditions, etag: str | None, *, is_new: bool) -> Mapping[str, Any]:
            condition = conditions.to_create() if is_new else conditions.to_replace(etag)
            response: Mapping[str, Any] = self._client.put_object(
                **where, Body=content, **condition
            )
            return response

        try:
            conditions = self._conditions or Conditions()
            return put(conditions, self._manifest_etag, is_new=self._manifest is None)
        except ClientError as error:
            if not is_rejected_condition(error):
                raise
        stored, response = None, dict[str, Any]()
        with suppress(FileNotFoundError), self._translate_errors(MANIFEST_FILE):
            response = self._client.get_object(**where)
            # ``as`` would give urllib3's stream, whose errors boto3 does not translate.
            body = response["Body"]
            with body:
                stored = body.read()
        if stored == content:
            return response
        # If the manifest is missing, there is nothing to overwrite.
        if stored not in (None, self._manifest):
            reason = "another writer has replaced the manifest; run only one writer at a time"
            raise OSError(errno.ENOLCK, reason, str(self))
        conditions = self._tested_conditions()
        self._require_lock()
        return put(conditions, response.get("ETag"), is_new=stored is None)

    def _tested_conditions(self) -> Conditions:
        """Test the server once."""
        if self._conditions is None:
            with self._translate_errors(_LOCK_PREFIX):
                try:
                    self._conditions = self._probe(pause_s=0)
                except ClientError as error:
                    if not was_retried(error):
                        raise
                    # A server that accepts one write a second to a key causes such retries.
                    self._conditions = self._probe(pause_s=_SLOW_PROBE_PAUSE_S)
        return self._conditions

    def _probe(self, *, pause_s: float) -> Conditions:
        """Test the conditions on an object that is cleaned up like a lock."""
        name = self._own_lock_prefix + secrets.token_hex(8)

        def put(**condition: str) -> Mapping[str, Any]:
            time.sleep(pause_s)
            where = self._bucket_and_key_arguments(name)
            response: Mapping[str, Any] = self._client.put_object(**where, Body=b"", **condition)
            return response

        try:
            return probe_conditions(put)
        finally:
            # An object that can't be deleted expires.
            with suppress(OSError):
                self._delete(name)

    def top_level_names(self) -> set[str]:
        # Web consoles create an empty object for a "folder", whose name here is "".
        return {name.partition("/")[0] for name, _ in self._list_objects("")} - {""}

    def layer_file_sizes(self) -> dict[str, int]:
        objects = self._list_objects("")
        return {name: entry["Size"] for name, entry in objects if _is_layer_file(name)}

    def remove_unused_layer_files(self, *, keep: Collection[str]) -> list[OSError]:
        errors = []
        for name in [name for name in self.layer_file_sizes() if name not in keep]:
            self._require_lock()
            try:
                self._delete(name)
            except OSError as error:
                errors.append(error)
        return errors

    def find_weakness(self) -> str:
        if self._tested_conditions().enforces_if_match:
            return ""
        return (
            f"the server of {self} does not support If-Match, so a writer that was paused can "
            "overwrite the next one's manifest; make sure that only one host ever writes there"
        )

    def may_be_locked(self) -> bool:
        return bool([*self._list_objects(_LOCK_PREFIX)])

    @contextmanager
    def lock(self) -> Iterator[None]:
        own_lock, released = self._own_lock_prefix + secrets.token_hex(8), threading.Event()
        renewing = threading.Thread(
            target=self._renew_lock_periodically, args=(own_lock, released), daemon=True
        )
        self._lock_renewed_at_s = self._put_lock(own_lock)
        self._held_locks.add(own_lock)
        try:
            self._raise_if_locked_by_other_writer(own_lock)
            renewing.start()
            yield
        finally:
            released.set()
            if renewing.is_alive():
                renewing.join()
            self._lock_renewed_at_s = -inf
            self._held_locks.remove(own_lock)
            # A lock that can't be deleted expires.
            with suppress(OSError):
                self._delete(own_lock)

    def remove_retained_copies(self, check: Callable[[set[str]], None], /) -> Steps[RetainedCopies]:
        def is_backup_file(key: str) -> bool:
            name = key.removeprefix(self._prefix)
            return key.startswith(self._prefix) and (name == MANIFEST_FILE or _is_layer_file(name))

        def is_lock(key: str) -> bool:
            return key.startswith(self._prefix + _LOCK_PREFIX)

        with self._translate_errors(""):
            where = (self._client, self._bucket, self._prefix)
            remover = LeftoverRemover(*where, is_backup_file, is_lock, self._require_lock)
            remover.abort_uploads()
            yield from remover.delete_old_versions(
                check, has_seen_version_id=self._has_seen_version_id
            )
        return remover.result

    def _upload(self, name: str, file: IO[bytes], size: int) -> None:  # noqa: ARG002
        self._require_lock()
        copy = Spool()
        if self._local_copies:
            # boto3 closes the file.
            shutil.copyfileobj(file, copy)
            file.seek(0)
        with self._translate_errors(name):
            self._client.upload_fileobj(
                file, **self._bucket_and_key_arguments(name), Config=_TRANSFER_CONFIG
            )
        if self._local_copies:
            self._local_copies.add(name, copy)

    def _put_lock(self, name: str) -> float:
        """Create or renew a lock object, and return the time at which the request started."""
        started_s = SystemClock.monotonic_with_suspend_s()
        with self._translate_errors(name):
            response = self._client.put_object(**self._bucket_and_key_arguments(name), Body=b"")
        self._has_seen_version_id |= "VersionId" in response
        return started_s

    def _raise_if_locked_by_other_writer(self, own_lock: str) -> None:
        """Raise BackupLocked if another writer holds the lock. Delete expired lock objects."""
        written_s = {
            name: entry["LastModified"].timestamp()
            for name, entry in self._list_objects(_LOCK_PREFIX)
        }
        if own_lock not in written_s:
            raise BackupError(
                f"{self} can't be locked, because a newly written object was missing from the "
                "bucket's listing. Use storage with read-after-write consistency."
            )
        now_s = written_s.pop(own_lock)
        for name, at_s in written_s.items():
            is_released = name.startswith(self._own_lock_prefix) and name not in self._held_locks
            if now_s - at_s <= LOCK_TTL_S and not is_released:
                raise BackupLocked
        for name in sorted(written_s, key=written_s.__getitem__)[-_EXPIRED_LOCKS_PER_LOCK_MAX:]:
            # An expired lock blocks no writer.
            with suppress(OSError):
                self._delete(name)

    def _renew_lock_periodically(self, name: str, released: threading.Event) -> None:
        while not released.wait(_LOCK_RENEWAL_INTERVAL_S):
            # If renewals keep failing, ``_require_lock`` stops the run.
            with suppress(OSError):
                started_s = self._put_lock(name)
                if not self._holds_lock():
                    return
                self._lock_renewed_at_s = started_s

    def _holds_lock(self) -> bool:
        return SystemClock.monotonic_with_suspend_s() - self._lock_renewed_at_s < LOCK_TTL_S / 2

    def _require_lock(self) -> None:
        if not self._holds_lock():
            raise OSError(errno.ENOLCK, "the backup's lock could not be renewed in time", str(self))

    def _require_lock_for_attempt(self, request: AWSRequest, **_: object) -> None:
        """Apply rule 3 to one attempt of a request that writes or deletes."""
        if f"/{_LOCK_PREFIX}" not in request.url:
            self._require_lock()

    def _list_objects(self, prefix: str) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield the name and listing entry of each object whose name starts with a prefix."""
        with self._translate_errors(""):
            paginator = self._client.get_paginator("list_objects_v2")
            for page in paginator.paginate(Bucket=self._bucket, Prefix=self._prefix + prefix):
                for entry in page.get("Contents", ()):
                    yield entry["Key"].removeprefix(self._prefix), entry

    def _delete(self, name: str) -> None:
        with self._translate_errors(name):
            response = self._client.delete_object(**self._bucket_and_key_arguments(name))
        # Where versioning is suspended, only a delete shows it.
        self._has_seen_version_id |= bool(response.get("DeleteMarker"))

    def _drop_client(self) -> None:
        """Apply rule 6. The thread that renews the lock may have done so already."""
        vars(self).pop("_client", None)

    def _bucket_and_key_arguments(self, name: str) -> dict[str, Any]:
        return {"Bucket": self._bucket, "Key": self._prefix + name}

    @contextmanager
    def _translate_errors(self, name: str) -> Iterator[None]:
        """Turn the errors of boto3 into OSError."""
        url = str(self) if not name or name.startswith(_LOCK_PREFIX) else f"{self}/{name}"
        try:
            yield
        except ClientError as error:
            details = error.response.get("Error", {})
            code, message = details.get("Code", ""), details.get("Message", "").rstrip(".")
            if code in _NOT_FOUND_CODES:
                raise FileNotFoundError(errno.ENOENT, "no such object", url) from error
            self._drop_client()
            advice = advice_for_response(error, time.time())
            raise OSError(errno.EIO, f"{message} ({code}); {advice}", url) from error
        except NoCredentialsError as error:
            self._drop_client()
            reason = "no credentials found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            raise OSError(errno.EIO, reason, url) from error
        except (BotoCoreError, Boto3Error) as error:
            self._drop_client()
            reason = " ".join(str(error).split()).rstrip(".")
            raise OSError(errno.EIO, f"{reason}; {advice_for_exception(error)}", url) from error


def _should_use_md5(bucket: str) -> bool:
    """Whether uploads get Content-MD5 instead of the checksum that boto3 chooses."""
    try:
        hashlib.md5(usedforsecurity=False)
    except ValueError:
        # Some FIPS builds lack MD5 even for checksums.
        return False
    wants_sdk_checksum = os.environ.get("AWS_REQUEST_CHECKSUM_CALCULATION") == "when_supported"
    return not (wants_sdk_checksum or bucket.endswith(_DIRECTORY_BUCKET_SUFFIX))


def _add_content_md5(params: dict[str, Any], **_: object) -> None:
    """Add Content-MD5 to an upload request of boto3, whose body is a seekable file."""
    body, digest = params["body"], hashlib.md5(usedforsecurity=False)
    start = body.tell()
    while chunk := body.read(1024 * 1024):
        digest.update(chunk)
    body.seek(start)
    params["headers"]["Content-MD5"] = base64.b64encode(digest.digest()).decode()


def _is_layer_file(name: str) -> bool:
    layer, slash, _ = name.partition("/")
    return bool(slash) and layer.endswith(ALL_LAYER_DIRECTORY_SUFFIXES)
