"""Large binary documents through put, backup to a real S3 server, erasure, restore, export, load.

The server is Garage, which must be on the PATH (conda-forge has it).
"""

import json
import os
import shutil
import socket
import subprocess
import time
from contextlib import ExitStack
from random import Random

import pytest

from cluster.backup.locations import storage_at
from cluster.backup.storage import BackupLocked, RetainedCopies
from scripts.stage.search import search, traces_of

pytestmark = [pytest.mark.cluster, pytest.mark.long]

KEY, SECRET, URL = "GK" + "0" * 24, "1" * 64, "s3://backups/prod"


@pytest.fixture
def bucket(tmp_path, monkeypatch):
    """A client of Garage on loopback. The environment points ``stele`` at it."""
    boto3 = pytest.importorskip("boto3")
    if shutil.which("garage") is None:
        pytest.skip("garage is not installed")
    with ExitStack() as stack:
        probes = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2)]
        rpc, api = (probe.getsockname()[1] for probe in probes)
    config = tmp_path / "garage.toml"
    config.write_text(
        f'metadata_dir = "{tmp_path}/meta"\ndata_dir = "{tmp_path}/data"\ndb_engine = "sqlite"\n'
        f'replication_factor = 1\nrpc_secret = "{SECRET}"\nrpc_bind_addr = "127.0.0.1:{rpc}"\n'
        f'rpc_public_addr = "127.0.0.1:{rpc}"\n'
        f'[s3_api]\ns3_region = "garage"\napi_bind_addr = "127.0.0.1:{api}"\n'
    )
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in {
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_DEFAULT_REGION": "garage",
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{api}",
        "no_proxy": "127.0.0.1",
    }.items():
        monkeypatch.setenv(name, value)
    command = ["garage", "-c", str(config)]

    def garage(*arguments, check=True):
        return subprocess.run([*command, *arguments], capture_output=True, text=True, check=check)

    with subprocess.Popen([*command, "server"], stderr=subprocess.DEVNULL) as server:
        try:
            deadline_s = time.monotonic() + 60
            while garage("status", check=time.monotonic() > deadline_s).returncode:
                time.sleep(0.2)
            node = garage("node", "id", "-q").stdout.partition("@")[0]
            garage("layout", "assign", "-z", "z", "-c", "1G", node)
            garage("layout", "apply", "--version", "1")
            garage("key", "import", "--yes", KEY, SECRET)
            garage("bucket", "create", "backups")
            garage("bucket", "allow", "--read", "--write", "--key", KEY, "backups")
            yield boto3.session.Session().client("s3")
        finally:
            server.kill()


def download(bucket, directory):
    for found in bucket.list_objects_v2(Bucket="backups")["Contents"]:
        path = directory / found["Key"]
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(bucket.get_object(Bucket="backups", Key=found["Key"])["Body"].read())
    return directory


def test_lock_excludes_other_writers_and_expires(bucket, monkeypatch):
    first, second = storage_at(URL), storage_at(URL)
    with pytest.raises(OSError, match="lock could not be renewed"):
        first.write_or_replace_file("manifest.json", b"")
    with first.lock():
        with pytest.raises(BackupLocked), second.lock():
            pass
        bucket.create_multipart_upload(Bucket="backups", Key="prod/1.records/000.jsonl.zst")
        assert first.remove_retained_copies() == RetainedCopies(1, [])
        assert not bucket.list_multipart_uploads(Bucket="backups").get("Uploads")
        monkeypatch.setattr("cluster.backup.s3.LOCK_TTL_S", -1.0)
        with second.lock(), pytest.raises(OSError, match="lock could not be renewed"):
            first.write_or_replace_file("manifest.json", b"")
    assert "Contents" not in bucket.list_objects_v2(Bucket="backups")
    with pytest.raises(OSError, match="check the bucket"):
        storage_at("s3://missing").open("manifest.json")


def test_s3_backup_restores_and_exports_all_but_erased_documents(bucket, shared, tmp_path):
    config = "[replication]\npartitions = 16\n[documents]\ncontent_bytes_max = 1000000\n"
    source = shared(nodes=1, config=config)
    blob, escaped, secret = Random(1).randbytes(1_000_000), b"\x01" * 1_000_000, b"<a secret>"

    def piped(cluster, *arguments, content=b""):
        command = cluster.command(*arguments)
        done = subprocess.run(
            command, cwd=cluster.directory, input=content, capture_output=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    options = "--binary", "--media-type", "image/png", "--key", "blob"
    blob_id = piped(source, "put", *options, content=blob).decode().strip()
    piped(source, "put", "--key", "escaped", content=escaped)
    piped(source, "put", "--key", "taken", content=secret)
    piped(source, "put", "--key", "erased", content=secret)
    source.stele("backup", URL)
    assert search(download(bucket, tmp_path / "before"), traces_of(secret))
    assert piped(source, "take", "--key", "taken") == secret
    source.stele("rm", "--erase", "--key", "erased")
    assert json.loads(source.stele("backup", URL, "-o", "json").stdout)["erased"] == 2
    assert not search(download(bucket, tmp_path / "after"), traces_of(secret))
    source.stele("backup", "verify", URL, "--live")

    target = shared(nodes=1, config=config + "# another cluster\n")
    restored = json.loads(target.stele("restore", URL, "--new-identity", "-o", "json").stdout)
    assert (restored["restored"], restored["deletions"]) == (2, 2)
    assert (restored["keys_lost"], restored["deleted_keys_lost"]) == (2, 2)
    assert piped(target, "get", blob_id) == blob
    target.stele("export", "all.jsonl", "--from", URL)
    assert json.loads(target.stele("load", "all.jsonl", "-o", "json").stdout)["read_back"] == 2
    loaded = json.loads(target.stele("get", "--key", "blob", "-o", "json").stdout)
    assert loaded["attributes"] == {"media_type": "image/png"}
    assert piped(target, "get", "--key", "escaped") == escaped
    piped(target, "restore", "-", "--new-identity", content=piped(source, "backup", "-"))
