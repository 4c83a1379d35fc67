"""The problems that a node detects in itself, and how findings are worded and grouped."""

import re
import time
from types import SimpleNamespace as Fake
from typing import get_args, get_type_hints

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.directory import ClusterDirectory
from cluster.secure.files import ClusterFiles, create_cluster_directory
from cluster.secure.plan import parse_host_spec, plan_secure_cluster
from kvnode.admin.health import (
    PURGE_STUCK_AFTER_S,
    _build_check_result,
    findings_by_check,
)
from kvnode.capacity.capacity import Resource
from kvnode.replica.quarantine import QuarantineState
from kvnode.security import listener
from kvnode.security.identity import CERTIFICATE_VALIDITY_DAYS
from kvnode.services.repair.sealing import SealingStatus
from kvnode.storage.mounts import MediumRisk
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.views.catalog import FINDING_TYPES_BY_CATEGORY, FINDING_TYPES_BY_CODE, FindingCode
from kvnode.views.expiry import CertificateWarning, certificate_findings
from kvnode.views.findings import (
    Finding,
    FindingMessage,
    Severity,
    describe_finding,
    group_findings,
    make_finding,
)
from kvnode.views.formatting import LISTED_NAMES_MAX
from kvnode.views.node_keys import NodeKeysView, NodeKeyView
from kvnode.views.pasting import RemoteCommandRewriter, rewrite_commands_for_cluster
from kvnode.views.rejections import advice_for_rejection
from kvnode.views.templates import FindingValues

NOW_MS = 10_000_000_000
ORPHAN = QuarantineState.ORPHAN


def scrub(**counts):
    names = ("corrupt", "healed", "quarantined", "unrepaired", "only_copy")
    fields = {f"{name}_count": counts.get(name, 0) for name in names}
    return Fake(**fields, replaced_count=fields["healed_count"])


def sealing(**values):
    return {"background.sealing.status": lambda: SealingStatus(**values)}


def node_keys(*older, is_wrapping=True, unwrapped_pages=0, **values):
    keys = [NodeKeyView("aaaaaa", "own", 1, True), *older]
    view = NodeKeysView(is_wrapping, keys, unwrapped_pages, True, **values)
    return {"background.wrapping.status": lambda: view}


def node():
    return Fake(
        own_settings=Fake(id="a1"),
        region="a",
        clock=Fake(now_ms=lambda: NOW_MS, wall_ms=lambda: NOW_MS, monotonic_s=lambda: 1e6),
        settings=ClusterSettings(cluster_id="ab" * 16, node=()),
        capacity=Fake(shortage_warnings={}),
        config=Fake(keys_awaiting_restart=[], problems={}),
        certificates=None,
        database_replaced_reason="",
        database_damage="",
        key_placement_findings=(),
        unwiped_nodes=list,
        transport=Fake(connected=lambda peer: peer != "a3"),
        rings=Fake(region_of={"a2": "a", "a3": "a", "b1": "b"}),
        state=Fake(
            clock_guard=Fake(
                skewed_peers={},
                skews=[1, 2],
                is_wrong=False,
                jump_ms=0,
                seconds_until_confirmed=0,
                is_proven=True,
                tolerance_ms=5000,
                is_in_future=lambda time_ms: time_ms > NOW_MS,
            ),
            incarnations=Fake(copy_detected_ms=0),
        ),
        replica=Fake(
            disk_low=False,
            disk=Fake(
                average_commit_duration_s=lambda: 0.1, running_commit_s=float, out_of_space=False
            ),
            conflicts=[],
            sealing=Fake(medium_risks=list, old_database_directories=list),
            erasure_orders=Fake(
                created_until_ms=-1,
                fullest_tenant=lambda: ("", 0, 10),
                operators_usage=lambda: (0, 10),
            ),
            quarantine=Fake(counts=dict.fromkeys(QuarantineState, 0), corrupt_orphan_ids=set()),
            hints=Fake(pending_repairs=list),
            states=Fake(probation=Fake(started_at_s={})),
        ),
        gossip=Fake(slow_peers=Fake(response_s_by_node={})),
        background_throttle=Fake(lag_s=0.0),
        background=Fake(
            scrub=scrub(),
            sealing=Fake(status=SealingStatus),
            wrapping=Fake(status=node_keys()["background.wrapping.status"]),
            removal_verifier=Fake(surviving_copy_count=0),
            purge=Fake(vetoes={}),
            own_erasure_overdue_s=0.0,
            undelivered_erasures=Fake(overdue_s={}),
            antientropy=Fake(
                rounds={
                    peer: Fake(
                        last_complete_round_start_ms=NOW_MS - 1000,
                        peer_since_s=0,
                        shared_partitions=(0,),
                    )
                    for peer in ("a2", "a3", "b1")
                }
            ),
        ),
    )


def seen_in(its):
    every = [one for seen_in in findings_by_check(its).values() for one in seen_in]
    return [(one.code, one.nodes, one.severity, one.values) for one in every]


def test_healthy_node_has_no_findings():
    assert seen_in(node()) == []


@pytest.mark.parametrize(
    ("changes", "code", "severity", "values"),
    [
        ({"replica.disk_low": True}, "disk", "critical", {}),
        (
            {"replica.sealing.medium_risks": lambda: [MediumRisk("disk-keeps-keys", "x")]},
            *("disk-keeps-keys", "note", {"why": "x"}),
        ),
        (
            {"replica.sealing.old_database_directories": lambda: ["/d/damaged-1", "/d/core"]},
            *("stray-files", "note", {"file": ["/d/core"]}),
        ),
        (
            {"database_replaced_reason": "any text", "database_damage": "key-files-mismatch"},
            *("keys-unusable", "warning", {"why": "any text", "kind": "mismatch"}),
        ),
        (
            {"database_replaced_reason": "any text", "database_damage": "key-files-lost"},
            *("keys-unusable", "warning", {"why": "any text"}),
        ),
        (sealing(progress=0.0), "sealing", "note", {"progress": 0.0}),
        (sealing(rewrite_progress=0.5), "sealing-rewrite", "note", {"progress": 0.5}),
        (node_keys(list_problem="gone."), "node-keys-unreadable", "warning", {"why": "gone"}),
        (
            node_keys(NodeKeyView("bbbbbb", "unlisted", 2, True)),
            *("node-key-removed", "warning", {"keys": ["bbbbbb"]}),
        ),
        (
            node_keys(NodeKeyView("bbbbbb", "unlisted", 0, True, ["damaged-1"])),
            *("node-key-aside", "note", {"keys": "bbbbbb", "file": ["damaged-1"]}),
        ),
        (
            node_keys(is_wrapping=False, unwrapped_pages=3),
            *("unwrapped", "note", {"count": 3, "kind": "format"}),
        ),
        (node_keys(unwrapped_databases=["d"]), "unwrapped-aside", "warning", {"file": ["d"]}),
        (node_keys(unchecked_databases=["d"]), "unchecked-aside", "warning", {"file": ["d"]}),
        (sealing(broken_page_count=1), "keys-broken", "warning", {"count": 1}),
        (sealing(lost_key_count=3), "keys-lost", "warning", {"count": 3}),
        (sealing(repaired_page_count=1), "keys-repaired", "note", {"count": 1}),
        (
            {"replica.erasure_orders.fullest_tenant": lambda: ("shop", 8, 10)},
            *("erasure-limit", "warning", {"why": "tenant shop", "count": 10}),
        ),
        (
            {"replica.erasure_orders.operators_usage": lambda: (5, 10)},
            *("erasure-limit", "warning", {"why": "operators", "count": 10, "kind": "operators"}),
        ),
        ({"background.own_erasure_overdue_s": 9.0}, "erasure-overdue", "warning", {"for_s": 9.0}),
        (
            {"replica.disk.average_commit_duration_s": lambda: 0.42},
            "commits",
            "warning",
            {"commit_s": 0.42},
        ),
        (
            {"gossip.slow_peers.response_s_by_node": {"a1": 0.3}},
            *("slow", "warning", {"others": ["a1"], "lag_s": 0.3}),
        ),
        ({"state.incarnations.copy_detected_ms": 7}, "copy", "warning", {"at_ms": 7}),
        ({"replica.conflicts": [1, 2]}, "conflicts", "note", {"count": 2}),
        ({"background_throttle.lag_s": 2.0}, "lag", "warning", {"lag_s": 2.0}),
        ({"capacity.shortage_warnings": {Resource.MEMORY: "x"}}, "memory", "warning", {"why": "x"}),
        (
            {"background.removal_verifier.surviving_copy_count": 1},
            "removals",
            "critical",
            {"count": 1},
        ),
        (
            {"background.scrub": scrub(corrupt=1, unrepaired=1, only_copy=1)},
            *("damage-left", "critical", {"count": 1, "replaced": 0, "kind": "only-copy"}),
        ),
        (
            {
                "background.scrub": scrub(corrupt=2, quarantined=1),
                "replica.quarantine.counts": {**dict.fromkeys(QuarantineState, 0), ORPHAN: 1},
                "replica.quarantine.corrupt_orphan_ids": {bytes(16)},
            },
            *("damage-quarantined", "critical", {"count": 1}),
        ),
        (
            {"background.scrub": scrub(corrupt=2, healed=1, unrepaired=1)},
            *("damage-left", "critical", {"count": 2, "replaced": 1}),
        ),
        (
            {"background.scrub": scrub(corrupt=2, healed=2)},
            *("damage", "warning", {"count": 2, "replaced": 2}),
        ),
        (
            {
                "replica.quarantine.counts": {
                    QuarantineState.ORPHAN: 3,
                    QuarantineState.AWAITING_CHECK: 0,
                }
            },
            *("orphans", "warning", {"count": 3}),
        ),
        (
            {
                "state.clock_guard.skewed_peers": {
                    "a2": Fake(min_absolute_offset_s=3.0),
                    "a3": Fake(min_absolute_offset_s=3.1),
                }
            },
            *("clock", "warning", {"apart_s": 3.1, "others": ["a2", "a3"], "most_s": 5.0}),
        ),
        (
            {
                "state.clock_guard.skewed_peers": {"a2": Fake(min_absolute_offset_s=60.0)},
                "state.clock_guard.skews": [1],
            },
            *("clock", "critical", {"apart_s": 60.0, "others": ["a2"], "most_s": 5.0}),
        ),
        (
            {"state.clock_guard.skewed_peers": {"a2": Fake(min_absolute_offset_s=60.0)}},
            None,
            None,
            None,
        ),
    ],
)
def test_each_fault_produces_the_expected_finding_code(changes, code, severity, values):
    """A clock that disagrees with only one of two peers counts as correct."""
    its = node()
    for path, value in changes.items():
        *way, last = path.split(".")
        place = its
        for name in way:
            place = getattr(place, name)
        setattr(place, last, value)
    assert seen_in(its) == ([(code, ["a1"], Severity(severity), values)] if code else [])


def test_node_that_blocks_the_purge_of_many_partitions_produces_a_single_finding():
    """A node that is down blocks the purge of every partition, which must not give 256 findings."""
    its, long_ms = node(), 1000 * int(PURGE_STUCK_AFTER_S)
    its.background.purge.vetoes = {
        partition: Fake(node="a3", reason="hints", since_ms=NOW_MS - long_ms - partition)
        for partition in range(9)
    } | {9: Fake(node="a2", reason="clock", since_ms=NOW_MS - 1000)}
    ((code, nodes, _, values),) = seen_in(its)
    assert (code, nodes, values["kind"]) == ("purge", ["a3"], "hints")
    told = _build_check_result(its, "purge", findings_by_check(its)["purge"]).problem
    assert told.startswith("reports that a3 has blocked the purge of deleted documents for 5 min")


def test_overdue_repair_is_reported_only_for_connected_peers():
    """A peer that is down gets a different finding."""
    its = node()
    for peer in ("a2", "a3"):
        its.background.antientropy.rounds[peer].last_complete_round_start_ms = 0
    ((code, _, _, values),) = seen_in(its)
    assert (code, values) == ("comparisons", {"others": ["a2"], "for_s": 1e6})
    # No round is ever due with a peer that shares no partition.
    its.background.antientropy.rounds["a2"].shared_partitions = ()
    assert seen_in(its) == []


NAMES = [f"a{number}" for number in range(1, 300)]


class OfProd:
    def rewrite_command(self, words):
        return f"`{words} --var prod`"

    def rewrite_options(self, text):
        return text


def test_finding_catalog_has_exactly_the_declared_codes():
    assert sorted(
        code for section in FINDING_TYPES_BY_CATEGORY.values() for code in section
    ) == sorted(get_args(FindingCode))


def sample_values(seed):
    """A value of the declared type for every name."""
    return {
        name: f"text{seed}" if str in get_args(hint) else seed
        for name, hint in get_type_hints(FindingValues).items()
    }


@pytest.mark.parametrize("code", FINDING_TYPES_BY_CODE)
def test_every_finding_renders_a_symptom_and_advice(code):
    for kind in ["", *FINDING_TYPES_BY_CODE[code].advice_by_kind]:
        findings = [
            make_finding(code, f"a{seed}", **sample_values(seed) | {"kind": kind})
            for seed in range(1, LISTED_NAMES_MAX + 2)
        ]
        for message in map(describe_finding, (findings[0], *group_findings(findings))):
            assert not re.search(r"[{}]|\['|\.$|^reports", message.symptom + message.advice), (
                message
            )
            assert message.advice or code in ("begun", "repaired")


def test_same_finding_on_many_nodes_is_merged_into_one():
    """Findings of a few nodes are listed separately, unless they are otherwise identical."""
    lacking = [
        make_finding("hints", name, count=10 * at, others=["b1"]) for at, name in enumerate(NAMES)
    ]
    assert group_findings(lacking[:LISTED_NAMES_MAX]) == lacking[:LISTED_NAMES_MAX]
    (one,) = group_findings(lacking)
    assert describe_finding(one).summary == (
        "a1, a2, a3 and 296 more: each is missing 0 to 2,980 writes that other nodes hold as hints"
    )
    down = [make_finding("down", name) for name in NAMES]
    assert str(describe_finding(group_findings(down[:2])[0])) == (
        "a1, a2 are down; start it with `stele start a1 a2`; if it crashed, "
        "`stele logs a1 a2` shows why"
    )
    assert "`stele start a1 a2 a3 a4 a5 a6`" in describe_finding(group_findings(down[:6])[0]).advice
    assert describe_finding(group_findings(down)[0]).advice.endswith(
        "`stele logs a1` shows why; repeat for the others"
    )


def test_different_findings_are_not_merged():
    """Findings stay separate if their codes or severities differ, or they cover several nodes."""
    apart = [make_finding("links", "a1", name, ports=[1], hosts=["h"]) for name in NAMES[1:9]]
    clocks = [
        make_finding("clock", name, severity=severity, apart_s=9.0, others=["b1"], most_s=5.0)
        for name, severity in (("a1", Severity.CRITICAL), ("a2", Severity.WARNING))
    ]
    mixed = [*apart, *clocks, make_finding("down", "a1")]
    assert group_findings(mixed) == mixed


def test_unknown_finding_from_another_release_gets_a_generic_description():
    """Its code may be unknown to this release, or it may have different values."""
    newer = Finding("tides", Severity.WARNING, ["a1"], {"height_m": 3})
    assert describe_finding(newer).symptom == "reports tides (height_m=3)"
    assert describe_finding(
        Finding("clock", Severity.NOTE, ["a1"], {"apart_s": "far"})
    ).symptom.startswith("reports clock")


def test_suggested_commands_include_the_option_that_selects_the_cluster():
    """Commands of other programs are left unchanged."""
    said = describe_finding(make_finding("copy", "a1", "a2", at_ms=0), OfProd())
    assert "`stele restore BACKUP --var prod` replays" in said.advice
    assert said.suggested_command == "stele restore BACKUP --var prod"
    kept = "`make fast`, `tail x`, ``, `stele`"
    assert rewrite_commands_for_cluster(kept, OfProd()) == kept
    assert rewrite_commands_for_cluster("a `stele status", OfProd()) == "a `stele status"


@given(st.text("`stele up\n"))
def test_adding_the_cluster_option_to_commands_leaves_other_text_unchanged(text):
    """Messages can contain text from other sources."""
    assert (
        rewrite_commands_for_cluster(text, OfProd()).replace(" --var prod", "").split()
        == text.split()
    )


@pytest.mark.parametrize(
    ("reason", "helps"),
    [
        ("cluster secret differs", "the same cluster.secret"),
        ("cluster id differs", "the same cluster.toml"),
        ("protocol version differs: this side speaks 2", "upgrade the older one"),
        ("layouts of region a differ at epoch 1: the two sides read ...", "copies, partitions"),
        ("a3 answers where a2 is looked for", "its ports are correct"),
        ("cluster format is 5, and a3 supports 4", "docs/operate.md"),
        (listener.CERTIFICATE_EXPIRED_REASON, "`stele renew`"),
        (listener.CERTIFICATE_NOT_YET_VALID_REASON, "the side that reports this"),
        (listener.CERTIFICATE_OF_OTHER_CLUSTER, "its own node file"),
        (listener.NO_CERTIFICATE_REASON, "its own node file"),
        ("a3 shows the certificate of node a2", "its own node file"),
        (listener.OWN_CERTIFICATE_REJECTED_REASON, "check its log"),
        (listener.TLS_PLAINTEXT_MISMATCH_REASON, "node files of the same cluster"),
        (listener.UNRESOLVABLE_HOST_REASON, "DNS"),
    ],
)
def test_each_handshake_rejection_has_specific_advice(reason, helps):
    """Regression: a node without any peer got the advice that this "should pass by itself"."""
    assert helps in advice_for_rejection(reason)
    said = describe_finding(make_finding("hellos", "a3", others=["a1", "a2"], why=reason))
    assert said == FindingMessage(
        "a3", f"cannot connect to a1, a2: {reason}", advice_for_rejection(reason)
    )


def test_advice_uses_kubectl_for_pods_and_systemctl_for_hosts():
    """The node's hostname shows whether Kubernetes or systemd runs it."""
    hosts = {"shop-0": "shop-0.shop-nodes.corp.svc", "a1": "a1.shop.example"}
    nodes = [
        NodeSettings(id=name, region="a", zone="z", host=host, http_port=1, rpc_port=2, ops_port=3)
        for name, host in hosts.items()
    ]
    for words, typed in {
        "stele restart shop-0": "kubectl --namespace corp delete pod shop-0",
        "stele logs shop-0": "kubectl --namespace corp logs --tail=20 shop-0",
        "stele doctor": "stele --cluster prod doctor",
        "stele replace a1=HOST": "stele --cluster prod replace a1=HOST",
        "stele start a1": "ssh root@a1.shop.example systemctl start stele",
    }.items():
        assert RemoteCommandRewriter("stele", "prod", nodes).rewrite_command(words) == f"`{typed}`"


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("renew shop-0", "`kubectl --namespace corp logs deployment/shop-controller`"),
        ("forget shop-0", "its controller"),
        ("replace shop-0=HOST", "its controller"),
        ("replace shop-0", "delete pvc/data-shop-0 pod/shop-0` (this discards the volume)"),
        ("rotate finish", "(set rotation.finish"),
        ("config set replication.copies 3", "(raise replication.copies"),
        ("rotate status", "exec statefulset/shop -- stele rotate status`"),
    ],
)
def test_advice_in_a_pod_leaves_the_clusters_files_to_the_controller(command, expected):
    ports = {"http_port": 1, "rpc_port": 2, "ops_port": 3}
    pod = NodeSettings(id="shop-0", region="a", zone="z", host="shop-0.n.corp.svc", **ports)
    rewriter = RemoteCommandRewriter("stele", "prod", [pod])
    assert expected in rewriter.rewrite_command(f"stele {command}")


def test_expiry_advice_depends_on_the_kind_of_certificate():
    """The on-call operator should only have to paste the command."""
    for of, has_ended, severity, do in (
        ("node", False, Severity.WARNING, "stele renew a1"),
        ("authority", False, Severity.WARNING, "stele rotate start"),
        ("clients", True, Severity.CRITICAL, "[tls]"),
    ):
        its = [CertificateWarning(of, "has a certificate that ends in 9 days", has_ended)]
        (one,), (other,) = (list(certificate_findings(name, its)) for name in ("a1", "a2"))
        assert (one.severity, one.nodes, do in describe_finding(one).advice) == (
            severity,
            ["a1"],
            True,
        )
        assert [together.nodes for together in group_findings([one, other])] == [["a1", "a2"]]


def test_warning_is_shown_before_the_certificate_in_the_operator_file_expires(tmp_path):
    """The command checks the file itself, because nodes know only of files that they accept."""
    settings, hosts = plan_secure_cluster("ab" * 16, [parse_host_spec("a1=10.0.0.1")])
    create_cluster_directory(tmp_path / "prod", settings, hosts, "cd" * 32)
    files, day_s = ClusterFiles(ClusterDirectory(tmp_path / "prod")), 86_400
    file = files.operator_file()
    assert file.expiry_finding(time.time() + (CERTIFICATE_VALIDITY_DAYS - 31) * day_s) is None
    soon = describe_finding(
        file.expiry_finding(time.time() + (CERTIFICATE_VALIDITY_DAYS - 20) * day_s)
    )
    assert soon.summary == f"{file.path} has a certificate that expires in 20 days"
    assert "renew it with `stele renew`," in soon.advice
