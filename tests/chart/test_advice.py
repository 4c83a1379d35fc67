"""Messages in the chart's pods suggest what works with kubectl, and agree with the manual.

`make faults NAME=kubernetes OPTIONS=advice` runs such commands.
"""

import json
import re
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from msgspec.structs import replace

from cluster import __main__ as entry
from cluster.admin.cluster import Cluster
from cluster.backup.locations import storage_at
from cluster.backup.writer import lineage
from cluster.commands import backup, restore
from cluster.commands.options import Invocation
from cluster.directory import ClusterDirectory
from cluster.secure.plan import parse_host_spec, plan_secure_cluster
from deploy.helm.stele_chart import cli
from deploy.helm.stele_chart.errors import Blocked
from deploy.helm.stele_chart.release import Release
from kvnode.model.erasure_receipt import DocumentClaim, InvalidReceipt, ReceiptSigner
from kvnode.topology.ids import format_document_id, id_from_idempotency_key
from kvnode.views.backup import BackupClusterInfo, BackupLine
from kvnode.views.catalog import FINDING_TYPES_BY_CODE
from kvnode.views.chart import HelmRelease
from kvnode.views.findings import describe_finding, make_finding
from kvnode.views.pasting import RemoteCommandRewriter
from kvnode.views.templates import Severity
from scripts.kubernetes import runbook, unprovoked
from scripts.kubernetes.release import TREE
from scripts.kubernetes.shell import advice_in
from tests.incidents.findings import ESCALATING
from tests.support.backups import write_backup
from tests.support.findings import EXAMPLE_VALUES, EXAMPLE_VALUES_BY_KIND

RELEASE = Release("docs", "prod")
CLUSTER_ID, LOST_ID = "ab" * 16, "5e" * 16
SETTINGS, _ = plan_secure_cluster(
    CLUSTER_ID, [parse_host_spec(RELEASE.place(n, "z")) for n in range(3)]
)
KEYED = BackupLine(format_document_id(id_from_idempotency_key(bytes(16), "", "k")), "text", 1)
TOOLS = "deployment/docs-tools -- stele"
#: The findings about what a release lacks: a local directory, a load balancer, a former host, or
#: nodes without authentication.
NOT_IN_A_RELEASE = ("no-databases", "edge-settings", "returned", "openness")


def in_manual(command, heading, step):
    return command.replace(" --namespace prod", "") in " ".join(runbook.commands(heading, step))


@pytest.fixture
def stele(tmp_path, monkeypatch, capsys):
    """Run a command that fails in a Job whose backup is another cluster's. Returns its message."""
    for name in ("own", "other"):
        write_backup(tmp_path / name, [KEYED], cluster_id=LOST_ID, secret_id="old")
    (tmp_path / "operator.stele").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("STELE_CLUSTER", str(tmp_path / "operator.stele"))
    monkeypatch.setenv("STELE_HELM_RELEASE", "prod/docs")
    monkeypatch.setenv("STELE_HELM_BACKUP", "own")
    info = BackupClusterInfo("docs-0", "a", CLUSTER_ID, 1, 1, 1, 0, {}, "new", 1000, [], 2)
    monkeypatch.setattr(ClusterDirectory, "settings", lambda _: SETTINGS)
    monkeypatch.setattr(Cluster, "send_to_any", lambda *_: info)

    def run(*words):
        monkeypatch.setattr("sys.argv", ["stele", *words])
        with pytest.raises(SystemExit) as ended:
            entry.main()
        assert ended.value.code
        return capsys.readouterr().err

    return run


@pytest.mark.parametrize("command", ["restore own", "restore own --replay=receipts", "backup own"])
def test_jobs_of_a_release_that_was_installed_without_its_secret_name_that_secret(stele, command):
    message = stele(*command.split())
    assert advice_in(message, cites=runbook.LOST_RELEASE) == []
    assert "Secret docs-cluster" in " ".join(message.split())


@pytest.mark.parametrize("is_signed", [True, False])
def test_receipt_of_another_cluster_names_the_secret(stele, monkeypatch, is_signed):
    info = Cluster.send_to_any(None)
    text = json.dumps({"cluster_id": LOST_ID, "id": KEYED.id, "tenant": "", "erased_at_ms": 1})
    if is_signed:
        claim = DocumentClaim("", 1, bytes(16), None)
        text = ReceiptSigner(b"old", bytes.fromhex(LOST_ID)).sign(claim)
        with pytest.raises(InvalidReceipt) as rejected:
            ReceiptSigner(b"new", bytes.fromhex(CLUSTER_ID)).verify(text, is_secure=True)
        info = MagicMock(errors=[str(rejected.value)], secret_id="new")
    monkeypatch.setattr(Cluster, "send_to_any", lambda *_: info)
    Path("receipt").write_text(text)
    message = stele("erase", "--receipt", "receipt")
    assert advice_in(message, cites=runbook.LOST_RELEASE) == []


def test_recovery_of_a_database_advises_a_restore_instead_of_a_command_for_hosts(stele):
    message = " ".join(stele("recover").split())
    assert "runuser" not in message
    assert f'"{runbook.BEHIND}" in docs/kubernetes.md' in message


def test_restore_of_another_releases_backup_advises_its_identity_secret(stele):
    assert advice_in(stele("restore", "other"), cites=runbook.NEW_RELEASE) == []


@pytest.mark.usefixtures("stele")
def test_erased_content_is_removed_by_a_backup_and_only_from_the_own_backup():
    call = Invocation(Path("operator.stele"))
    own, other = (
        restore._advise_on_erased_content(call, source, is_of_this_cluster=True)
        for source in ("own", "other")
    )
    (command,) = advice_in(own)
    assert in_manual(command, runbook.LOST_VOLUMES, 5)
    assert advice_in(other) == []
    lost = backup.restore_advice(call, "own")
    assert advice_in(lost, cites=runbook.LOST_VOLUMES) == []
    assert "--replay" not in lost


@pytest.mark.parametrize("code", sorted(FINDING_TYPES_BY_CODE.keys() - NOT_IN_A_RELEASE))
def test_findings_advise_only_kubectl(code):
    pod = SETTINGS.node[0]
    nodes = [replace(pod, id=name) for name in ("a1", "a2", "a3", "b1", "b2")]
    style = RemoteCommandRewriter("stele", "DIR", nodes)
    for kind in ["", "backup", "closed", *FINDING_TYPES_BY_CODE[code].advice_by_kind]:
        values = (
            EXAMPLE_VALUES | {"host": pod.host, "kind": kind} | EXAMPLE_VALUES_BY_KIND.get(kind, {})
        )
        advice = describe_finding(make_finding(code, "a1", **values), style).advice
        assert "--take-over" not in re.sub('"stele [^"]*"', "", advice)
        for command in advice_in(advice):
            assert command.startswith("kubectl --namespace prod ")


def test_each_critical_finding_has_a_scenario_or_a_reason():
    critical = ESCALATING | {
        code for code, entry in FINDING_TYPES_BY_CODE.items() if entry.severity is Severity.CRITICAL
    }
    scenarios = "".join(file.read_text() for file in (TREE / "scripts/kubernetes").glob("*.py"))
    calls = "".join(re.findall(r"doctor\.(?:follow|wait_for)\b.*", scenarios))
    excused = unprovoked.CANNOT_OCCUR | unprovoked.NOT_PROVOKED
    assert {code for code in critical if f'"{code}"' not in calls} <= excused.keys()
    assert {name for name in excused if " " not in name} <= critical


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("restart --all", "rollout restart statefulset/docs"),
        ("backup verify X", f"exec {TOOLS} backup verify X"),
        ("backup s3://b/p --heal", f"exec {TOOLS} backup s3://b/p --heal"),
        ("backup TARGET --heal", f"exec {TOOLS} backup BACKUP --heal"),
        ("backup verify --live", f"exec {TOOLS} backup verify BACKUP --live"),
        ("restore --configure BACKUP", f"exec {TOOLS} restore --configure BACKUP"),
        ("restore --salvage", f"exec {TOOLS} restore BACKUP --salvage"),
        (
            "erase --receipt FILE --backup X",
            f"exec -i {TOOLS} erase --receipt - --backup X < FILE",
        ),
        ("backup --unfollow", "exec statefulset/docs -- stele backup --unfollow"),
        ("erase --receipt FILE", "exec -i statefulset/docs -- stele erase --receipt - < FILE"),
        ("backup - > FILE", "exec statefulset/docs -- stele backup - > FILE"),
        (
            "config set replication.copies 1 --no-wait",
            "exec statefulset/docs -- stele config set replication.copies 1 --no-wait",
        ),
    ],
)
def test_commands_get_their_kubectl_equivalents(command, expected):
    rewritten = RemoteCommandRewriter("stele", "DIR", SETTINGS.node).rewrite_command(
        f"stele {command}"
    )
    assert rewritten == f"`kubectl --namespace prod {expected}`"


@pytest.mark.parametrize(
    ("command", "remedy"),
    [
        ("leave docs-3", "lower the value nodes"),
        ("rotate finish --force", "rotation.force"),
        ("backup X --follow --take-over", "backup.takeOver"),
        ("backup new-key FILE", "The backup key"),
        ("layout stage --add docs-3 --zone z", "logs deployment/docs-controller"),
    ],
)
def test_commands_that_the_chart_replaces_are_quoted_in_full(command, remedy):
    text = HelmRelease("prod", "docs").translate(command)
    assert f'"stele {command}"' in text
    assert remedy in text


@pytest.mark.parametrize("command", ["backup BACKUP", "restore BACKUP"])
def test_the_word_backup_names_the_releases_backup(stele, command):
    assert advice_in(stele(*command.split()), cites=runbook.LOST_RELEASE) == []


def test_failed_verification_advises_healing_in_the_tools_pod(stele, monkeypatch):
    monkeypatch.setattr(backup.backup_damage, "tell_cluster", MagicMock())
    monkeypatch.setattr(backup.backup_damage, "damage_reports", MagicMock())
    next(Path("own").rglob("*.jsonl*")).write_text("corrupt")
    (command,) = runbook.suggested_commands(stele("backup", "verify", "BACKUP"))
    assert command == f"kubectl --namespace prod exec {TOOLS} backup {Path.cwd()}/own --heal"


@pytest.mark.usefixtures("stele")
def test_followers_refusal_names_the_value_that_passes_its_option():
    with pytest.raises(lineage.FollowingRefused) as refused:
        lineage.check_is_followed(storage_at("new"), None, {"id"})
    text = Invocation(Path("operator.stele")).var.advice.rewrite_text(str(refused.value))
    assert text.endswith("set the value backup.takeOver.")


def test_the_word_backup_is_a_directory_outside_the_chart(monkeypatch):
    monkeypatch.delenv("STELE_HELM_BACKUP", raising=False)
    assert backup.location("BACKUP") == "BACKUP"


def test_commands_run_in_the_pods_own_region_whatever_the_host_names():
    for host in ("docs-0.docs-nodes.eu.svc", "eu-0.example.com"):
        nodes = [replace(SETTINGS.node[0], host=host)]
        style = RemoteCommandRewriter("stele", "DIR", nodes, HelmRelease("us", "docs"))
        assert style.rewrite_command("stele doctor").startswith("`kubectl --namespace us exec ")
    nodes = [replace(SETTINGS.node[0], host="docs-0.us.docs-nodes.db.svc.clusterset.local")]
    restart = RemoteCommandRewriter("stele", "DIR", nodes).rewrite_command("stele restart docs-0")
    assert restart == "`kubectl --namespace db delete pod docs-0`"


def test_controller_messages_name_no_temporary_file(monkeypatch):
    def fail(words, cluster):
        files = [word.partition("=")[2] for word in words if "=" in word]
        text = f"{' '.join(files)} {cluster}/ca.key in {cluster}: `stele top`"
        return text, text

    monkeypatch.setattr(cli, "stele", fail)
    result = cli.run({}, "restore")
    assert result.output == result.error == " ca.key in the cluster's Secret: `stele top`"
    with pytest.raises(Blocked, match=r"^config the identity's Secret ca\.key in the cluster's"):
        cli.create("docs", [], {}, {})


def test_every_cited_section_of_the_manual_exists():
    sources = [
        path.read_text()
        for folder in ("deploy/helm", "cluster", "kvnode/views")
        for path in (TREE / folder).rglob("*")
        if path.suffix in (".py", ".txt", ".yaml")
    ]
    text = "\n".join(sources).replace("\n#", "\n")
    cited = {*runbook.cited_sections(text), *re.findall(r"cite_runbook\(['\"](.+?)['\"]\)", text)}
    cited.discard("{heading}")
    assert cited >= {runbook.LOST_RELEASE, runbook.LOST_VOLUMES, runbook.NEW_RELEASE}
    for heading in cited:
        assert runbook.section(heading)
