"""Every command that reads or writes a backup, with keys and the program age."""

import json
import shutil
import subprocess
import sys
from compression import zstd

import pytest

from scripts.stage.cluster import wait_until
from tests.cluster.hosts import Hosts
from tests.support.backups import stored_files
from tests.support.clusters import typed
from tests.support.project import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.needs("age")]


@pytest.fixture
def hosts(tmp_path):
    hosts = Hosts(tmp_path, "[replication]\ncopies = 1\npartitions = 16\n", {"a1": "127.0.1.1"})
    try:
        hosts.start("a1")
        wait_until(lambda: typed(["--cluster", "prod", "put"], tmp_path, b"first")[0] == 0)
        yield hosts
    finally:
        hosts.close()


def decrypted_by_age(directory, key_file):
    """Return the lines of all data files. Every index file must open too."""
    content = b""
    for path in directory.glob("*.records/*"):
        done = subprocess.run(["age", "-d", "-i", key_file, path], capture_output=True, check=True)
        content += zstd.decompress(done.stdout) if ".jsonl.zst" in path.name else b""
    return content


def fails(hosts, *words):
    code, out, err = typed(["--cluster", "prod", *map(str, words)], hosts.root)
    assert code == 2, out + err
    return " ".join(err.split())


def findings(hosts):
    found = json.loads(hosts.stele("doctor", "-o", "json", exit_code=None))["findings"]
    return {finding["code"] for finding in found}


def test_plaintext_backup_is_encrypted_by_its_next_run(hosts, tmp_path):
    backup, key = tmp_path / "backup", hosts.prod / "backup.key"
    hidden = key.rename(tmp_path / "hidden.key")
    assert "pass --plaintext" in fails(hosts, "backup", "./backup")
    hosts.stele("backup", "./backup", "--plaintext")
    hidden.rename(key)
    assert [path.name for path in sorted(backup.glob("*/*"))] == ["000.index", "000.jsonl.zst"]
    hosts.stele("put", content=b"second")
    assert "are now encrypted to age1" in " ".join(hosts.stele("backup", "./backup").split())
    assert "backup-unencrypted" not in findings(hosts)
    content = decrypted_by_age(backup, hosts.prod / "backup.key")
    assert (content.count(b'"first"'), content.count(b'"second"')) == (1, 1)


def test_commands_need_the_key_and_work_with_it(hosts, tmp_path):
    backup, key, offline = tmp_path / "backup", hosts.prod / "backup.key", tmp_path / "offline.key"
    assert key.stat().st_mode & 0o777 == 0o600
    hosts.stele("put", "--subject", "bob", "--key", "bob", content=b"about bob")
    hosts.stele("backup", "./backup")
    shutil.copytree(backup, tmp_path / "copy")
    subprocess.run(["age-keygen", "-o", offline], capture_output=True, check=True)

    before, first_key = stored_files(backup), key.rename(tmp_path / "first.key")
    for words in (
        "backup backup",
        "backup verify backup --live",
        "restore backup",
        "export all.jsonl --from backup",
        "erase --subject bob --backup backup",
    ):
        assert "there is no key file" in fails(hosts, *words.split())
        assert "has no matching private key" in fails(
            hosts, *words.split(), "--backup-key", offline
        )
    assert "cannot read the backup key" in fails(hosts, "backup", "./new", "--backup-key", key)
    assert not any((tmp_path / name).exists() for name in ("new", "all.jsonl"))
    assert (stored_files(backup), hosts.stele("get", "--key", "bob")) == (before, "about bob")
    assert "nothing was decrypted" in hosts.stele("backup", "verify", "backup")
    hosts.stele("prometheus", "backup", "backup")

    shutil.copy(first_key, key)
    receipt = hosts.stele("erase", "--subject", "bob", "--backup", "backup", "-o", "json")
    assert json.loads(receipt)["backup_state"] == "clean"
    assert b"about bob" in decrypted_by_age(tmp_path / "copy", key)
    assert b"about bob" not in decrypted_by_age(backup, key)

    hosts.stele("backup", "new-key", str(key))
    public = subprocess.check_output(["age-keygen", "-y", offline], text=True)
    key.write_text(f"{key.read_text()}# recipient: {public}")
    assert "no longer to" in hosts.stele("backup", "./backup")
    assert b'"first"' in decrypted_by_age(backup, offline) == decrypted_by_age(backup, key)
    with pytest.raises(subprocess.CalledProcessError):
        decrypted_by_age(backup, first_key)
    verified = json.loads(hosts.stele("backup", "verify", "backup", "--live", "-o", "json"))
    assert (verified["encrypted"], verified["content_checked"]) == (True, True)
    assert '"first"' in hosts.stele("export", "-", "--from", "backup")

    stream = [sys.executable, "-m", "cluster", "--cluster", hosts.prod, "backup", "-"]
    (tmp_path / "backup.tar").write_bytes(subprocess.check_output(stream))
    assert "has no matching" in fails(hosts, "restore", "backup.tar", "--backup-key", first_key)
    restored = hosts.stele("restore", "backup.tar", "--backup-key", str(offline), "-o", "json")
    assert json.loads(restored)["known"] == 1

    hosts.stele("cluster", "new", "heir", "--like", "prod", "--node", "b1=127.0.1.2")
    assert (tmp_path / "heir/backup.key").read_text() == key.read_text()
    drill = [sys.executable, "-m", "scripts.drill", backup, "--nodes=1"]
    assert subprocess.run(drill, cwd=ROOT, capture_output=True, check=False).returncode == 2
    assert b"all match" in subprocess.check_output([*drill, f"--backup-key={offline}"], cwd=ROOT)
