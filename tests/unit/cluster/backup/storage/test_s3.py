"""What ``stele backup`` sends to an S3 server, and the advice that it gives for each error."""

import base64
import hashlib
import io
import os
import threading
import time
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, HTTPServer
from random import Random

import pytest
from botocore.awsrequest import AWSResponse
from urllib3 import HTTPResponse

from cluster.backup.locations import storage_at
from cluster.backup.storage.backends import BackupLocked
from tests.support import buckets

errors = pytest.importorskip("botocore.exceptions")


class Bucket(BaseHTTPRequestHandler):
    """Accepts every upload, and records its headers and body."""

    protocol_version = "HTTP/1.1"

    def respond(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.command == "PUT":
            self.server.uploads.append((self.headers, body))
        result = b"<Result><UploadId>1</UploadId></Result>" if self.command == "POST" else b""
        self.send_response(200)
        for name, value in {
            "Content-Length": len(result),
            "ETag": 1,
            "Connection": "close",
        }.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(result)

    do_PUT = do_POST = respond  # noqa: N815 (http.server names them)

    def log_message(self, *_):
        """Discard the log message."""


@pytest.fixture
def uploads(monkeypatch):
    """The uploads that a server on loopback has received. The environment points boto3 at it."""
    with HTTPServer(("127.0.0.1", 0), Bucket) as server:
        server.uploads = []
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        for name, value in {
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "AWS_ACCESS_KEY_ID": "dummy",
            "AWS_SECRET_ACCESS_KEY": "dummy",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}",
            "no_proxy": "127.0.0.1",
        }.items():
            monkeypatch.setenv(name, value)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server.uploads
        server.shutdown()


@pytest.fixture(autouse=True)
def _small_multipart_uploads(monkeypatch):
    monkeypatch.setattr("cluster.backup.storage.s3._TRANSFER_CONFIG.multipart_threshold", 8 * 2**20)


def upload_each_kind():
    """Upload a lock, a manifest, a small file and a file of two parts. Returns all their bytes."""
    storage, large = storage_at("s3://bucket/prod"), Random(1).randbytes(9_000_000)
    storage._lock_renewed_at_s = storage._put_lock(".locks/1")
    storage.write_or_replace_file("manifest.json", b"{}")
    for content in (b"small", large):
        storage._upload("1.records/0", io.BytesIO(content), len(content))
    return b"{}small" + large


def test_every_upload_has_content_md5_even_in_fips_mode(uploads, monkeypatch):
    """Buckets with Object Lock require a checksum, and many other servers accept only this one."""
    md5 = hashlib.md5

    def fips_md5(*data, usedforsecurity=True):
        if usedforsecurity:
            raise ValueError("disabled for FIPS")
        return md5(*data, usedforsecurity=False)

    monkeypatch.setattr(hashlib, "md5", fips_md5)
    assert upload_each_kind() == b"".join(body for _, body in uploads)
    assert len(uploads) == 5
    for headers, body in uploads:
        assert headers["Content-MD5"] == base64.b64encode(md5(body).digest()).decode()
        assert not [name for name in headers if "checksum" in name.lower()]


@pytest.mark.slow
@pytest.mark.parametrize("why", ["no MD5", "requested"])
def test_uploads_have_the_sdks_checksum_instead_of_md5(uploads, monkeypatch, why):
    def no_md5(*_, **__):
        raise ValueError("unsupported hash type md5")

    if why == "no MD5":
        monkeypatch.setattr(hashlib, "md5", no_md5)
    else:
        monkeypatch.setenv("AWS_REQUEST_CHECKSUM_CALCULATION", "when_supported")
    upload_each_kind()
    assert len(uploads) == 5
    for headers, _ in uploads:
        assert "Content-MD5" not in headers
        assert any(name.lower().startswith("x-amz-checksum-") for name in headers)


def rejection(status, code, operation="PutObject", skew_s=0):
    """Return a function that builds the error, so that its Date header is current."""

    def build():
        headers = {"date": formatdate(time.time() + skew_s, usegmt=True)}
        metadata = {"HTTPStatusCode": status, "HTTPHeaders": headers}
        response = {"Error": {"Code": code, "Message": "No."}, "ResponseMetadata": metadata}
        return errors.ClientError(response, operation)

    return build


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        (rejection(403, "RequestTimeTooSkewed"), "clock"),
        (rejection(400, "InvalidRequest", skew_s=90_000), "clock"),
        (rejection(403, "AccessDenied", skew_s=-3600), "clock"),
        (rejection(403, "AccessDenied", skew_s=60), "permissions"),
        (rejection(403, "AccessDenied", "AssumeRoleWithWebIdentity"), "trust policy"),
        (rejection(403, "SignatureDoesNotMatch"), "AWS_SECRET_ACCESS_KEY"),
        (rejection(400, "ExpiredToken"), "AWS_SESSION_TOKEN"),
        (rejection(400, "AuthorizationHeaderMalformed"), "AWS_DEFAULT_REGION"),
        (rejection(404, "NoSuchBucket"), "bucket's name"),
        (rejection(403, "InvalidObjectState", "GetObject"), "archive"),
        (rejection(400, "BadDigest"), "network"),
        (rejection(503, "SlowDown"), "later"),
        (rejection(500, "InternalError", skew_s=3600), "storage server"),
        (rejection(400, "SomethingElse"), "bucket's settings"),
        (lambda: errors.SSLError(endpoint_url="u", error="e"), "AWS_CA_BUNDLE"),
        (lambda: errors.ProxyConnectionError(proxy_url="u"), "HTTPS_PROXY"),
        (lambda: errors.CredentialRetrievalError(provider="p", error_msg="e"), "credentials"),
        (lambda: errors.ReadTimeoutError(endpoint_url="u"), "network"),
        (lambda: errors.EndpointConnectionError(endpoint_url="u"), "AWS_ENDPOINT_URL"),
    ],
)
@pytest.mark.slow
def test_advice_matches_the_cause(uploads, error, advice):
    storage = storage_at("s3://bucket/prod")
    with pytest.raises(OSError, match="s3://bucket/prod") as raised, storage._translate_errors(""):
        raise error()
    given = raised.value.strerror.rpartition("; ")[2]
    assert advice in given
    assert ("AWS_SECRET_ACCESS_KEY" in given) == (advice == "AWS_SECRET_ACCESS_KEY")


@pytest.mark.parametrize("action", ["manifest", "file", "delete"])
def test_no_write_is_retried_once_the_lock_has_expired(uploads, monkeypatch, action):
    """The retry could replace what the lock's next holder has written meanwhile."""
    storage, attempts = storage_at("s3://backups/prod"), []
    storage._lock_renewed_at_s = storage._put_lock(".locks/own")

    def time_out(request, **_):
        attempts.append(request)
        storage._lock_renewed_at_s -= 100
        raise errors.ReadTimeoutError(endpoint_url=request.url)

    storage._client.meta.events.register("before-send.s3", time_out)
    monkeypatch.setattr(time, "sleep", lambda _: None)
    write = {
        "manifest": lambda: storage.write_or_replace_file("manifest.json", b"old"),
        "file": lambda: storage._upload("file", io.BytesIO(b"old"), 3),
        "delete": lambda: storage._delete("file"),
    }[action]
    with pytest.raises(OSError, match="could not be renewed"):
        write()
    assert len(attempts) == len(uploads) == 1


def test_lock_that_could_not_be_deleted_stops_only_other_writers(monkeypatch):
    def unavailable(**_):
        raise errors.EndpointConnectionError(endpoint_url="u")

    bucket = buckets.Bucket(None)
    storage, other = (buckets.storage_in(monkeypatch, bucket) for _ in range(2))
    with monkeypatch.context() as outage, storage.lock():
        outage.setattr(bucket, "delete_object", unavailable)
    with pytest.raises(BackupLocked), other.lock():
        pass
    with storage.lock(), pytest.raises(BackupLocked), storage.lock():
        pass
    assert bucket.current() == {}


@pytest.mark.slow
def test_rotated_credentials_are_read_once_the_old_ones_are_rejected(
    uploads, monkeypatch, tmp_path
):
    file, text = tmp_path / "credentials", "[default]\naws_secret_access_key = dummy\n"
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    file.write_text(f"{text}aws_access_key_id = old")
    storage = storage_at("s3://bucket/prod")
    file.write_text(f"{text}aws_access_key_id = new")
    storage._put_lock(".locks/1")
    error = rejection(403, "InvalidAccessKeyId")()
    with pytest.raises(OSError, match="InvalidAccessKeyId"), storage._translate_errors(""):
        raise error
    storage._put_lock(".locks/1")
    signers = [headers["Authorization"].split("=")[1].split("/")[0] for headers, _ in uploads]
    assert signers == ["old", "new"]


@pytest.mark.parametrize("fault", ["refused", 429, 503, "cut"])
@pytest.mark.parametrize(
    ("has_responded", "outage_s", "is_survived"),
    [(False, 5, True), (False, 15, False), (True, 15, True), (True, 60, False)],
)
def test_download_outlasts_a_brief_outage(
    uploads, monkeypatch, fault, has_responded, outage_s, is_survived
):
    """Regression: an outage of one second failed a restore."""

    def respond(request, **_):
        status, body, size = 200, b"content", 7
        if fault == "cut" and not cuts:
            cuts.append(body := body[:3])
        elif sum(pauses_s) < outage_s:
            if fault in ("refused", "cut"):
                raise errors.EndpointConnectionError(endpoint_url=request.url)
            status, body, size = fault, b"", 0
        raw = HTTPResponse(io.BytesIO(body), preload_content=False)
        return AWSResponse(request.url, status, {"content-length": str(size)}, raw)

    storage, pauses_s, cuts = storage_at("s3://bucket/prod"), [], []
    if has_responded:
        storage._put_lock(".locks/1")
    storage._client.meta.events.register("before-send.s3", respond)
    monkeypatch.setattr(time, "sleep", pauses_s.append)
    monkeypatch.setattr("cluster.backup.storage.s3_outages.monotonic", lambda: sum(pauses_s))
    if is_survived or (fault == "cut" and outage_s == 15):
        with storage.open("1.records/000.index") as file:
            assert file.read() == b"content"
    else:
        with pytest.raises(OSError, match="s3://bucket/prod/1"):
            storage.open("1.records/000.index")
