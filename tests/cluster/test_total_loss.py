"""A grown cluster loses all disks, and is restored on the same hosts from their old node files."""

import json
import re
import shutil
from contextlib import closing

import pytest

from cluster.admin.cluster import Cluster
from cluster.backup.format.manifest import read_manifest
from kvnode.state.registry_kinds import KINDS
from kvnode.storage import keys
from kvnode.views import routes
from kvnode.views.former_disks import REPLACED, FormerDisk, encode_former_disk
from kvnode.views.token_files import FiledToken, encode_token_file
from scripts.stage.cluster import wait_until
from tests.cluster.hosts import Hosts
from tests.support.backups import new_keys, record_dropped_recipient
from tests.support.clusters import QUICK

pytestmark = pytest.mark.cluster


def query(hosts, command):
    return json.loads(hosts.stele(*command.split(), "-o", "json", exit_code=None) or "{}")


def fetch(hosts, route):
    return Cluster(hosts.var).send_to_any(route())


def layout(hosts):
    found = fetch(hosts, routes.LAYOUT).own_region_layout
    return found.copies, [(member.id, member.zone, member.weight) for member in found.members]


def rows(names, reason):
    return {getattr(keys, name): reason for name in names.split()}


REGISTRY = keys.ACCESS_CONTROL_PREFIX
#: By the prefix of its rows, how to observe a kind of state, or why it must not survive a restore.
STATE = {
    keys.RECORD_PREFIX: lambda hosts: hosts.stele("get", "--key", "large", "--tenant", "shop"),
    keys.SUBJECT_TRIE_PREFIX: lambda hosts: query(
        hosts, "erase --subject user:1 --tenant shop --dry-run"
    )["subjects"][0]["ids"],
    keys.EXPIRY_INDEX_PREFIX: lambda hosts: fetch(hosts, routes.LIFECYCLE).partitions_with_expiring,
    keys.IDENTITY_KEY: lambda hosts: (
        fetch(hosts, routes.BACKUP_INFO).secret_id,
        fetch(hosts, routes.UPGRADE).format,
    ),
    keys.LAYOUT_PREFIX: layout,
    REGISTRY + b"s": lambda hosts: fetch(hosts, routes.SETTINGS).overrides,
    REGISTRY + b"t": lambda hosts: fetch(hosts, routes.TOKENS).revoked,
    REGISTRY + b"o": "It is backed up as a revocation is, but has no view; see test_access.py.",
    REGISTRY + b"q": lambda hosts: fetch(hosts, routes.TOKENS).quotas,
    REGISTRY + b"n": lambda hosts: fetch(hosts, routes.TOKENS).addresses,
    REGISTRY + b"i": lambda hosts: [
        token for token in fetch(hosts, routes.TOKENS).issued if token.name == "till"
    ],
    REGISTRY + b"k": lambda hosts: fetch(hosts, routes.TOKENS).files,
    REGISTRY + b"w": lambda hosts: [
        disk.node for disk in fetch(hosts, routes.FORMER_DISKS).disks if not disk.wiped_at_s
    ],
    REGISTRY + b"b": lambda hosts: query(hosts, "erase --subject user:2 --dry-run")[
        "last_backup_at"
    ],
    REGISTRY + b"e": lambda hosts: fetch(hosts, routes.STATUS).backup_encrypted,
    REGISTRY + b"a": "A restore that succeeds shows that its backup is intact.",
    REGISTRY + b"d": lambda hosts: fetch(hosts, routes.STATUS).dropped_backup_recipients,
    REGISTRY + b"p": "It excludes the encrypted backup of this test; see test_recovery_key.py.",
    REGISTRY + b"c": "Each restore compares the copies with its own backup.",
    keys.REGION_STATE_PREFIX: "A region that was gone may run again, with nothing stale on it.",
    keys.ERASURE_ORDER_PREFIX: "Orders wait for the lost disks. The backup has their tombstones.",
    REGISTRY + b"m": "Only a followed backup has a commit number, which its restore adopts.",
    **dict.fromkeys((REGISTRY + b"f", REGISTRY + b"l"), "The follower reports these again."),
    REGISTRY + b"u": "A restored cluster is another instance than the one that was backed up.",
    REGISTRY + b"x": "A closure ends with the restore.",
    keys.PURGE_STATE_PREFIX: "A purge mark would hold back the restored documents as stale copies.",
    **rows(
        "QUARANTINE_PREFIX IDEMPOTENCY_CONFLICT_PREFIX",
        "These copies were deleted or lost a conflict, and must not come back.",
    ),
    **rows(
        "KEY_VOTE_PREFIX BALLOT_CEILING_KEY IDEMPOTENCY_VOTE_PREFIX ORPHAN_TRACE_PREFIX",
        "An election's acknowledged result is a record, and no earlier request is in flight.",
    ),
    **rows(
        "HINT_PREFIX PENDING_REPAIR_PREFIX OUTBOX_PREFIX OUTBOX_CURSOR_PREFIX "
        "PENDING_REGION_REPAIR_PREFIX",
        "The backup has queued writes as records, and a restore sends those to every replica.",
    ),
    **rows(
        "RECORD_TOTALS_KEY BUCKET_DIGEST_PREFIX MERKLE_LEAF_SNAPSHOT_PREFIX "
        "MERKLE_LEAF_CHANGES_PREFIX DUE_BUCKET_PREFIX SCRUB_PREFIX SUBJECT_INDEX_PREFIX "
        "INCOMPLETE_SUBJECT_PREFIX UNSEALED_TOTALS_KEY UNSEALED_DIGEST_PREFIX",
        "Each node derives these from the records that it has.",
    ),
    **rows(
        "REPLACED_DATABASE_MARKER_KEY TAKE_VOTING_PROBATION_PREFIX PEER_INCARNATION_PREFIX "
        "FILE_IDENTITY_KEY OWN_INCARNATION_PREFIX PENDING_ERASURE_PREFIX",
        "These describe the lost disks. With them, every new disk would look rolled back.",
    ),
    **rows(
        "KEY_RING_PREFIX WRAPPED_KEY_RING_KEY SEALING_PROGRESS_KEY",
        "Each node seals its rows with its own keys.",
    ),
    **rows("CLOCK_CHECKPOINT_KEY CLOCK_JUMPED_KEY", "The outage would look like a clock jump."),
}


def findings(hosts):
    return {found["code"]: found["severity"] for found in query(hosts, "doctor")["findings"]}


def start_from_old_file(hosts, name):
    if not (file := hosts.root / f"{name}.stele").exists():
        shutil.copy2(hosts.prod / file.name, file)
    hosts.run(name, "cluster", "run", file, "--directory", hosts.disk(name))


def test_the_table_has_every_kind_of_state():
    stored = {value for name, value in vars(keys).items() if name.endswith(("_PREFIX", "_KEY"))}
    assert STATE.keys() == stored - {REGISTRY} | {REGISTRY + kind for kind in KINDS}


def test_cluster_state_survives_the_loss_of_all_disks(tmp_path):
    settings = "[replication]\npartitions = 4\n[http]\nrequest_timeout_ms = 3000\n"
    with closing(Hosts(tmp_path, settings, {"a1": "127.0.1.1"})) as hosts:
        for file in hosts.prod.glob("*.stele"):
            file.write_text(re.sub(r"(?m)^(initial_format = )\d+", r"\g<1>7", file.read_text()))
        start_from_old_file(hosts, "a1")
        hosts.wait_ready()
        outdated = shutil.copy2(hosts.var.cluster_file, tmp_path / "outdated.stele")
        hosts.stele("add", "a2=127.0.1.2,zone=z2", "--no-wait")
        start_from_old_file(hosts, "a2")
        for command in (
            "layout stage --weight a1=2",
            "add a2=127.0.1.2",
            "config set replication.copies 2",
            "config set replication.write_quorum 2",
            "config set documents.content_bytes_max 100000",
            "config set lifecycle.recovery_window_s 0",
            "upgrade finalize",
            "token new till",
            "token revoke stolen",
            "tenant limit shop --requests-per-s 500",
            "put --key large --tenant shop --subject user:1 --ttl 9000",
        ):
            hosts.stele(*command.split(), content=b"text" * 1000)
        disk = encode_former_disk(FormerDisk("a2", "a", REPLACED, 7))
        file = encode_token_file("till", FiledToken("till", "", ["read"], 1, 2**33), 1)
        Cluster(hosts.var).send_to_all(routes.RESTORE_ACCESS(body=[disk, file]))
        hosts.stele("backup", "./backup")
        record_dropped_recipient(tmp_path / "backup", *new_keys().recipients)
        hosts.stele("backup", "./backup")
        saved = read_manifest(tmp_path / "backup").configuration
        before = {kind: observe(hosts) for kind, observe in STATE.items() if callable(observe)}
        assert all(before.values()), before

        for name in ("a1", "a2"):
            hosts.lose(name)
        start_from_old_file(hosts, "a1")
        wait_until(lambda: query(hosts, "status")["nodes"][0]["status"])
        hosts.stele("restore", "backup", exit_code=1)
        view = fetch(hosts, routes.LIFECYCLE)
        assert not view.records
        assert view.fenced_partitions, "a1 serves as a new cluster, although a2 may have the data"
        start_from_old_file(hosts, "a2")
        wait_until(lambda: findings(hosts).get("outside") == "warning")
        # A scheduled backup runs before the operator restores.
        assert query(hosts, "backup backup")["kept_configuration"]
        assert read_manifest(tmp_path / "backup").configuration == saved

        shutil.copy2(outdated, hosts.var.cluster_file)
        assert query(hosts, "restore backup")["configuration"]["differences"] == []
        after = {kind: STATE[kind](hosts) for kind in before}
        assert after.pop(REGISTRY + b"b") >= before.pop(REGISTRY + b"b")
        assert after == before
        assert not query(hosts, "backup backup")["kept_configuration"]


def test_another_cluster_keeps_its_shape_and_one_in_use_keeps_its_settings(make_cluster, tmp_path):
    old, backup = (
        make_cluster(nodes=2, config=f"{QUICK}[lifecycle]\nrecovery_window_s = 0\n"),
        str(tmp_path / "backup"),
    )
    old.up()
    old.stele("config", "set", "replication.read_quorum", "2")
    old.stele("put", "--key", "kept", content=b"text")
    old.stele("put", "--subject", "user:1", content=b"text")
    old.stele("backup", backup)
    receipt = tmp_path / "receipt.json"
    receipt.write_text(old.stele("erase", "--subject", "user:1", "-o", "json").stdout)
    new = make_cluster(nodes=1, config=QUICK)
    new.stele("up", *new.up_options, "--like", backup)

    def restore(*options):
        return " ".join(new.stele("restore", backup, *options).stdout.split())

    printed = restore("--replay", str(receipt))
    assert "restored lifecycle.recovery_window_s = 0" in printed
    assert "but 2 at the backup (replication.read_quorum = 2 can never be met" in printed
    assert "members of region a: a1 here, but a1, a2 at the backup" in printed
    assert "it lacks the deletes, erasures, takes and token revocations after" in printed
    assert f"The backup {backup} still has the content. This cluster cannot update it" in printed
    assert "restored-copies" in new.stele("doctor", "-o", "json", exit_code=1).stdout
    new.stele("config", "set", "replication.copies", "1")
    assert "restored-copies" not in new.stele("doctor", "-o", "json", exit_code=None).stdout

    new.stele("config", "unset", "lifecycle.recovery_window_s")
    printed = restore()
    assert "the cluster is in use" in printed
    assert "lifecycle.recovery_window_s: " in printed
    assert not fetch(new, routes.SETTINGS).overrides
    assert "restored lifecycle.recovery_window_s = 0" in restore("--configure")
