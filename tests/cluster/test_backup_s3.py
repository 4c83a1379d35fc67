"""Large binary documents through put, backup to a real S3 server, erasure, restore, export, load.

The servers are Garage and MinIO, which must be on the PATH (conda-forge has both).
"""

import json
import shutil
import subprocess
import time
from contextlib import closing, suppress
from random import Random

import pytest

from cluster.backup.locations import storage_at
from cluster.backup.steps import run_steps
from cluster.backup.storage.backends import BackupLocked, RetainedCopies
from cluster.keys.key_file import add_key
from scripts.stage.ports import free_ports
from scripts.stage.s3 import KEY, SECRET, boto3_pointed_at, running_minio
from scripts.stage.search import search, traces_of
from tests.cluster.served import Served
from tests.support.tools import require

pytestmark = [pytest.mark.cluster, pytest.mark.long]

URL = "s3://backups/prod"


@pytest.fixture
def minio(tmp_path):
    """A client of MinIO on loopback. Unlike Garage, MinIO has versioning and Object Lock."""
    pytest.importorskip("boto3")
    require("minio")
    with running_minio(tmp_path) as client:
        yield client


@pytest.fixture
def bucket(tmp_path):
    """A client of Garage on loopback. The environment points ``stele`` at it."""
    boto3 = pytest.importorskip("boto3")
    require("garage")
    rpc, api = free_ports(2)
    config = tmp_path / "garage.toml"
    config.write_text(
        f'metadata_dir = "{tmp_path}/meta"\ndata_dir = "{tmp_path}/data"\ndb_engine = "sqlite"\n'
        f'replication_factor = 1\nrpc_secret = "{SECRET}"\nrpc_bind_addr = "127.0.0.1:{rpc}"\n'
        f'rpc_public_addr = "127.0.0.1:{rpc}"\n'
        f'[s3_api]\ns3_region = "garage"\napi_bind_addr = "127.0.0.1:{api}"\n'
    )
    command = ["garage", "-c", str(config)]

    def garage(*arguments, check=True):
        return subprocess.run([*command, *arguments], capture_output=True, text=True, check=check)

    with (
        boto3_pointed_at(api),
        subprocess.Popen([*command, "server"], stderr=subprocess.DEVNULL) as server,
    ):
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
        assert run_steps(first.remove_retained_copies(lambda _: None)) == RetainedCopies(1, [])
        assert not bucket.list_multipart_uploads(Bucket="backups").get("Uploads")
        monkeypatch.setattr("cluster.backup.storage.s3.LOCK_TTL_S", -1.0)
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


@pytest.mark.parametrize("mode", ["unversioned", "versioned", "suspended", "locked"])
def test_erasure_deletes_old_versions_and_uploads_or_reports_them(minio, shared, tmp_path, mode):
    cluster, secret = shared(nodes=1), f"<secret in a bucket that is {mode}>"
    minio.create_bucket(Bucket="backups", ObjectLockEnabledForBucket=mode == "locked")

    def set_versioning(status):
        minio.put_bucket_versioning(Bucket="backups", VersioningConfiguration={"Status": status})

    if mode == "locked":
        rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}
        lock = {"ObjectLockEnabled": "Enabled", "Rule": rule}
        minio.put_object_lock_configuration(Bucket="backups", ObjectLockConfiguration=lock)
    elif mode != "unversioned":
        set_versioning("Enabled")
    (tmp_path / "secret").write_text(secret)
    cluster.stele("put", str(tmp_path / "secret"), "--subject", mode)
    cluster.stele("backup", URL)
    if mode == "suspended":
        set_versioning("Suspended")
    killed = {"Bucket": "backups", "Key": "prod/1.records/000.jsonl.zst"}
    killed["UploadId"] = minio.create_multipart_upload(**killed)["UploadId"]

    command = cluster.command("erase", "--subject", mode, "--backup", URL, "-o", "json")
    done = subprocess.run(command, cwd=cluster.directory, capture_output=True, check=False)
    (backup,), is_locked = json.loads(done.stdout)["backups"], mode == "locked"
    assert (done.returncode, "old versions" in " ".join(backup["pending"])) == (is_locked,) * 2
    (tmp_path / "versions").mkdir()
    for number, found in enumerate(minio.list_object_versions(Bucket="backups")["Versions"]):
        body = minio.get_object(Bucket="backups", Key=found["Key"], VersionId=found["VersionId"])
        name = f"{number}-{found['Key'].rpartition('/')[2]}"
        (tmp_path / "versions" / name).write_bytes(body["Body"].read())
    assert bool(search(tmp_path / "versions", traces_of(secret.encode()))) == is_locked
    assert not minio.list_multipart_uploads(Bucket="backups", Prefix=killed["Key"]).get("Uploads")
    cluster.stele("backup", "verify", URL)


@pytest.mark.parametrize("is_locked", [False, True])
def test_encryption_deletes_plain_versions_or_reports_them(minio, shared, tmp_path, is_locked):
    cluster, key = shared(nodes=1), f"--backup-key={tmp_path / 'backup.key'}"
    minio.create_bucket(Bucket="backups", ObjectLockEnabledForBucket=True)
    if is_locked:
        rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}
        lock = {"ObjectLockEnabled": "Enabled", "Rule": rule}
        minio.put_object_lock_configuration(Bucket="backups", ObjectLockConfiguration=lock)
    (tmp_path / "text").write_text(text := f"<text in a bucket, locked: {is_locked}>")
    cluster.stele("put", str(tmp_path / "text"), "--subject", "encrypted")
    cluster.stele("backup", URL)
    add_key(tmp_path / "backup.key")
    warnings = " ".join(cluster.stele("backup", URL, key).stderr.split())
    assert ("old versions" in warnings, "are not encrypted" in warnings) == (is_locked,) * 2
    plain = [
        found["Key"]
        for found in minio.list_object_versions(Bucket="backups")["Versions"]
        if ".records/" in found["Key"] and not found["Key"].endswith(".age")
    ]
    assert len(plain) == 2 * is_locked
    cluster.stele("backup", URL, exit_code=2)
    cluster.stele("backup", "verify", URL, "--live", key)
    cluster.stele("restore", URL, key)
    assert text in cluster.stele("export", "-", "--from", URL, key).stdout
    cluster.stele("erase", "--subject", "encrypted", "--backup", URL, key, exit_code=is_locked)
    assert text not in cluster.stele("export", "-", "--from", URL, key).stdout


def test_served_node_is_restored_from_its_bucket_and_continues_it(minio, tmp_path):
    backup, key = ("--backup", URL), ("--backup-key", "recovery.key")
    with closing(Served(tmp_path)) as host:
        assert "needs that target to start" in host.rejection(*backup)
        minio.create_bucket(Bucket="backups")
        for name, options in (("first", ()), ("second", key)):
            host.start("--secure", *backup, *options)
            host.stele("put", "--tenant", "shop", "--key", name, content=name.encode())
            assert host.stele("get", "--tenant", "shop", "--key", "first").strip() == "first"
            assert host.stop() == 0
            (tmp_path / "var/recovery.key").rename(tmp_path / "recovery.key")
            shutil.rmtree(tmp_path / "var")
        assert "with 2 documents" in host.stele("backup", "verify", URL, *key)
        assert "has no backup" in host.rejection("--backup", f"{URL}-typo", *key)


def test_writer_that_was_paused_past_its_lock_keeps_the_next_manifest(minio):
    def pause_before_sending(request, **_):
        if request.url.endswith("manifest.json"):
            paused._lock_renewed_at_s -= 100
            minio.put_object(Bucket="paused", Key="manifest.json", Body=b"of the next writer")

    minio.create_bucket(Bucket="paused")
    paused = storage_at("s3://paused")
    with paused.lock():
        paused.write_or_replace_file("manifest.json", b"first")
        paused._client.meta.events.register("before-send.s3.PutObject", pause_before_sending)
        with pytest.raises(OSError, match="another writer has replaced the manifest"):
            paused.write_or_replace_file("manifest.json", b"stale")
    with paused.open("manifest.json") as manifest:
        assert manifest.read() == b"of the next writer"


@pytest.mark.parametrize("server", ["minio", "bucket"], ids=["minio", "garage"])
def test_check_of_conditions_agrees_with_the_server(request, server):
    client = request.getfixturevalue(server)
    if server == "minio":
        client.create_bucket(Bucket="backups")
    storage, overwritten = storage_at(URL), []
    # The first round creates the manifest, and the second replaces it.
    for other in (b"first", b"second"):
        with storage.lock(), suppress(OSError):
            client.put_object(Bucket="backups", Key="prod/manifest.json", Body=other)
            storage.write_or_replace_file("manifest.json", b"stale")
        with storage.open("manifest.json") as manifest:
            overwritten.append(manifest.read() != other)
    is_weak = bool(storage.find_weakness())
    assert overwritten == [is_weak, is_weak]
    assert not (is_weak and server == "minio")
    assert storage.top_level_names() == {"manifest.json"}
