"""A backup and the recovery key restore a real cluster, and accidents with keys are reported."""

import json
import re
import shutil
from contextlib import closing
from uuid import UUID

import pytest

from cluster.admin.cluster import Cluster
from kvnode.security.tokens import Scope
from kvnode.topology.formats import NEWEST_FORMAT
from kvnode.views import routes
from tests.cluster.hosts import Hosts, ask
from tests.support.backups import new_keys, record_dropped_recipient, stored_files
from tests.support.clusters import typed

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture
def hosts(tmp_path):
    with closing(Hosts(tmp_path, "[replication]\npartitions = 4\n", {"a1": "127.0.1.1"})) as hosts:
        yield hosts


def start(hosts):
    (hosts.prod / "a1.stele.started").unlink(missing_ok=True)
    hosts.start("a1")
    hosts.wait_ready()


def run(hosts, words, exit_code=0):
    code, out, err = typed(["--cluster", "prod", *words.split()], hosts.root, b"text")
    assert code == exit_code, out + err
    return out, err


def backup_findings(hosts):
    found = json.loads(hosts.stele("doctor", "-o", "json", exit_code=None))["findings"]
    return [finding["code"] for finding in found if "backup" in finding["code"]]


def test_backup_and_recovery_key_restore_tenants_and_receipts_but_no_token(hosts, tmp_path):
    start(hosts)
    for name in ("ann", "bob"):
        run(hosts, f"put --tenant shop --key {name} --subject {name}")
    (hosts.prod / "recovery.key").rename(tmp_path / "saved.key")
    run(hosts, "backup ./backup")
    (tmp_path / "receipt").write_text(run(hosts, "erase --tenant shop --subject bob -o json")[0])
    token, (node,) = hosts.token(Scope.READ, tenant="shop"), hosts.nodes
    hosts.lose("a1")
    shutil.rmtree(hosts.prod)

    shape = f"--node a1={node.host} --port-base {node.http_port} --config config.toml"
    run(hosts, f"cluster new prod {shape} --like backup --backup-key saved.key")
    start(hosts)
    run(hosts, "restore backup --replay receipt")
    assert run(hosts, "get --tenant shop --key ann")[0] == "text"
    run(hosts, "get --tenant shop --key bob", exit_code=1)
    hosts.trust.load_verify_locations(hosts.prod / "ca.crt")
    with hosts.connection(node.host, node.http_port) as connection:
        assert ask(connection, "GET", f"/documents/{UUID(int=1)}", bearer=token)[0] == 401
    out, err = run(hosts, "backup ./backup")
    assert ("the backup is encrypted" in out, err) == (True, "")


def test_emptied_cluster_with_an_old_file_records_no_backup_and_has_the_newest_format(hosts):
    for file in hosts.prod.glob("*.stele"):
        file.write_text(re.sub(r"(?m)^(initial_format = )\d+", r"\g<1>6", file.read_text()))
    start(hosts)
    run(hosts, "put --key ann")
    assert run(hosts, "backup ./backup --plaintext")[1] == ""
    hosts.lose("a1")
    start(hosts)
    assert (
        "the cluster lacks 1 document" in run(hosts, "backup ./backup --plaintext", exit_code=1)[1]
    )
    assert Cluster(hosts.var).send_to_any(routes.STATUS()).backup_age_s is None
    assert json.loads(run(hosts, "restore backup -o json")[0])["restored"] == 1
    assert Cluster(hosts.var).send_to_any(routes.UPGRADE()).format == NEWEST_FORMAT
    assert backup_findings(hosts) == []


def test_missing_key_and_dropped_recipient_are_reported_until_they_are_settled(hosts):
    start(hosts)
    run(hosts, "put")
    file, (safe,) = hosts.var.backup_key_file, new_keys().recipients
    text = file.rename(hosts.root / "moved.key").read_text()
    assert "pass --plaintext" in run(hosts, "backup ./backup", exit_code=2)[1]
    file.touch(0o600)
    for remedy in ("recipient", "removed"):
        file.write_text(f"{text}# recipient: {safe}\n")
        run(hosts, "backup ./backup")
        before = stored_files(hosts.root / "backup")
        file.write_text(text)
        assert f"# removed: {safe}" in run(hosts, "backup ./backup", exit_code=2)[1]
        erasure = "erase --subject ann --backup backup"
        assert f"# removed: {safe}" in run(hosts, erasure, exit_code=2)[1]
        assert stored_files(hosts.root / "backup") == before
        file.write_text(f"{text}# {remedy}: {safe}\n")
        assert "no longer opens" not in run(hosts, "backup ./backup")[1]
    record_dropped_recipient(hosts.root / "backup", safe)
    for word in ("comment", "removed", "note"):
        file.write_text(f"{text}# {word}: {safe}\n")
        is_dropped = word == "comment"
        for words in ("backup ./backup", "backup verify backup"):
            assert (f"{safe} no longer opens" in run(hosts, words)[1]) == is_dropped
        assert backup_findings(hosts) == ["backup-recipient"] * is_dropped
    run(hosts, "backup new-key prod/backup.key")
    assert run(hosts, "backup ./backup")[1] == ""
    assert "omit --plaintext" in run(hosts, "backup ./backup --plaintext", exit_code=2)[1]
