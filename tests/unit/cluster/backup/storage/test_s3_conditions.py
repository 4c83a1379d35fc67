"""A manifest has a condition wherever the server allows one, and a follower warns otherwise."""

import time
from contextlib import suppress
from io import BytesIO

import pytest
from botocore.response import StreamingBody
from urllib3.exceptions import ProtocolError

from tests.support import buckets

errors = pytest.importorskip("botocore.exceptions")

NAME, KEY = "manifest.json", "prod/manifest.json"


def rejection(status, **metadata):
    return errors.ClientError({"ResponseMetadata": {"HTTPStatusCode": status, **metadata}}, "put")


class Server(buckets.Bucket):
    """Supports both conditions, as Amazon S3 does. Its ETags change with each write."""

    def __init__(self):
        super().__init__(None)
        self.etags = {}

    def status_for(self, if_match, if_none_match, etag):
        is_met = if_match in (None, etag) and not (if_none_match and etag)
        return 200 if is_met else 412

    def put_object(self, Key, Body, IfMatch=None, IfNoneMatch=None, **_):  # noqa: N803 (boto3 names them)
        etag = self.etags[Key] if Key in self.current() else None
        if (IfMatch or IfNoneMatch) and (
            status := self.status_for(IfMatch, IfNoneMatch, etag)
        ) != 200:
            raise rejection(status)
        super().put_object(Key, Body)
        self.etags[Key] = f'"{self.serial}"'
        return {"ETag": self.etags[Key]}

    def get_object(self, Key, **_):  # noqa: N803
        return super().get_object(Key) | {"ETag": self.etags[Key]}


class IgnoresMissingObjects(Server):
    def status_for(self, if_match, if_none_match, etag):
        return super().status_for(if_match, if_none_match, etag) if etag else 200


class RejectsQuotes(Server):
    def status_for(self, if_match, if_none_match, etag):
        return super().status_for(if_match and f'"{if_match}"', if_none_match, etag)


class LacksIfNoneMatch(Server):
    def status_for(self, if_match, if_none_match, etag):
        return 501 if if_none_match else super().status_for(if_match, None, etag)


def always(status):
    return type(f"Always{status}", (Server,), {"status_for": lambda *_: status})


WITH_IF_MATCH = [Server, IgnoresMissingObjects, RejectsQuotes, LacksIfNoneMatch]


@pytest.mark.parametrize("is_checked_first", [False, True])
@pytest.mark.parametrize("kind", [*WITH_IF_MATCH, *map(always, (200, 400, 412, 501))])
def test_warns_if_and_only_if_a_paused_writer_can_overwrite(monkeypatch, kind, is_checked_first):
    def pause_before_each_attempt(**arguments):
        """The next writer gets in after every read, so only a condition can stop this one."""
        if arguments["Key"] == KEY:
            put(KEY, b"second")
        return put(**arguments)

    bucket = kind()
    storage, put = buckets.storage_in(monkeypatch, bucket), bucket.put_object
    if is_checked_first:
        storage.find_weakness()
    with storage.lock():
        for content in (b"first", b"second"):
            storage.write_or_replace_file(NAME, content)
            assert bucket.current()[KEY] == content
        bucket.put_object = pause_before_each_attempt
        with suppress(OSError):
            storage.write_or_replace_file(NAME, b"outdated")
    is_guarded = kind in WITH_IF_MATCH
    assert ("If-Match" not in storage.find_weakness()) == is_guarded
    assert bucket.current() == {KEY: b"second" if is_guarded else b"outdated"}


@pytest.mark.parametrize("was_lost", [False, True])
@pytest.mark.parametrize("kind", [Server, IgnoresMissingObjects, RejectsQuotes])
def test_first_manifest_replaces_no_other(monkeypatch, kind, was_lost):
    bucket = kind()
    storage = buckets.storage_in(monkeypatch, bucket)
    with storage.lock():
        if was_lost:
            storage.write_or_replace_file(NAME, b"lost")
            bucket.delete_object(KEY)
        with pytest.raises(FileNotFoundError):
            storage.open(NAME)
        bucket.put_object(KEY, b"of the next writer")
        with pytest.raises(OSError, match="another writer has replaced the manifest"):
            storage.write_or_replace_file(NAME, b"outdated")
    assert bucket.current() == {KEY: b"of the next writer"}


def test_writer_that_lost_its_lock_unawares_spares_the_next_manifest(monkeypatch):
    """A writer's clock stands still while its virtual machine is paused."""
    bucket = Server()
    storage = buckets.storage_in(monkeypatch, bucket)
    with storage.lock():
        storage.write_or_replace_file(NAME, b"first")
        bucket.put_object(KEY, b"of the next writer")
        for _ in range(2):
            with pytest.raises(OSError, match="another writer has replaced the manifest"):
                storage.write_or_replace_file(NAME, b"outdated")
    assert bucket.current() == {KEY: b"of the next writer"}


def test_lost_response_is_not_mistaken_for_another_writer(monkeypatch):
    def send_twice(**arguments):
        if arguments["Key"] == KEY:
            put(**arguments)
        return put(**arguments)

    bucket = Server()
    storage, put = buckets.storage_in(monkeypatch, bucket), bucket.put_object
    bucket.put_object = send_twice
    with storage.lock():
        for content in (b"first", b"second", b"third"):
            storage.write_or_replace_file(NAME, content)
    assert bucket.current() == {KEY: b"third"}


def test_download_that_breaks_off_after_a_lost_response_is_an_os_error(monkeypatch):
    class BrokenStream(BytesIO):
        def read(self, *_):
            raise ProtocolError("Connection broken")

    def send_twice(**arguments):
        put(**arguments)
        return put(**arguments)

    bucket = Server()
    storage, put = buckets.storage_in(monkeypatch, bucket), bucket.put_object
    with storage.lock():
        bucket.put_object = send_twice
        bucket.get_object = lambda **_: {"Body": StreamingBody(BrokenStream(), 5)}
        with pytest.raises(OSError, match="Connection broken"):
            storage.write_or_replace_file(NAME, b"first")


def test_conflict_does_not_cost_the_condition(monkeypatch):
    def conflict_once(**arguments):
        if arguments["Key"] == KEY:
            attempts.append(arguments.get("IfMatch"))
            if len(attempts) == 1:
                raise rejection(409)
        return put(**arguments)

    bucket, attempts = Server(), []
    storage, put = buckets.storage_in(monkeypatch, bucket), bucket.put_object
    with storage.lock():
        storage.write_or_replace_file(NAME, b"first")
        etag, bucket.put_object = bucket.etags[KEY], conflict_once
        storage.write_or_replace_file(NAME, b"second")
    assert attempts == [etag, etag]


@pytest.mark.parametrize("error", [rejection(412, RetryAttempts=1), rejection(400), rejection(503)])
def test_check_that_is_disturbed_fails_and_is_repeated(monkeypatch, error):
    def fail_after_the_first(**arguments):
        if bucket.current():
            raise error
        return put(**arguments)

    bucket = Server()
    storage, put = buckets.storage_in(monkeypatch, bucket), bucket.put_object
    bucket.put_object = fail_after_the_first
    monkeypatch.setattr(time, "sleep", lambda _: None)
    with pytest.raises(OSError, match="s3://bucket/prod"):
        storage.find_weakness()
    bucket.put_object = put
    assert not storage.find_weakness()
    assert not bucket.current()


@pytest.mark.parametrize("kind", [*WITH_IF_MATCH, always(200), always(501)])
def test_check_works_on_a_server_that_accepts_one_write_a_second_to_a_key(monkeypatch, kind):
    def throttle(**arguments):
        """boto3 retries the write that was too early, and reports that it has."""
        is_early = sum(pauses_s) - written_s.get(arguments["Key"], -1) < 1
        written_s[arguments["Key"]] = sum(pauses_s)
        try:
            return put(**arguments)
        except errors.ClientError as error:
            error.response["ResponseMetadata"]["RetryAttempts"] = int(is_early)
            raise

    bucket, pauses_s, written_s = kind(), [], {}
    storage, put = buckets.storage_in(monkeypatch, bucket), bucket.put_object
    bucket.put_object = throttle
    monkeypatch.setattr(time, "sleep", pauses_s.append)
    assert (not storage.find_weakness()) == (kind in WITH_IF_MATCH)
    assert not bucket.current()
