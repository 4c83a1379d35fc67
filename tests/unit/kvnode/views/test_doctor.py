"""``stele doctor`` finds nothing in a healthy cluster, and reports each fault once by code."""

import re
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster.planner import plan_cluster
from kvnode.topology.rings import build_initial_rings
from kvnode.topology.settings import AuthSettings, HttpSettings, TlsSettings
from kvnode.views.catalog import FINDING_TYPES_BY_CODE
from kvnode.views.cluster import LoadBalancerView, NodeState, NodeView
from kvnode.views.doctor import (
    ClusterHealth,
    assess_cluster_health,
    diagnose,
    diagnose_node_subset,
)
from kvnode.views.findings import Severity, describe_finding, make_finding
from kvnode.views.follower import FollowedBackupView
from kvnode.views.nodes import DrainState, MemberView, PendingHints, RegionLinkView
from kvnode.views.outages import BRIEF_OUTAGE_MAX_S
from kvnode.views.settings import SettingsView, settings_findings
from tests.support.cluster_views import ALL, SETTINGS, changing, says, silent, sound
from tests.support.statuses import status_of

TWO = plan_cluster(cluster_id="ab" * 16, nodes=3, regions=2, port_base=8000, config=None)
PARTITIONS = SETTINGS.replication.partitions
Views = dict[str, NodeView]
CRITICAL, WARNING, NOTE = Severity


def test_node_that_is_unready_because_of_its_clock_gets_advice_to_correct_the_clock():
    views = sound()
    clock = make_finding("clock", "a1", severity=CRITICAL, apart_s=60.0, others=["a2"], most_s=5.0)
    says(views, "a1", ready=False, reasons=["its clock is wrong"], findings=[clock])
    assert "its clock is corrected" in describe_finding(views["a1"].problem).advice


def findings(views, settings=SETTINGS):
    owners = {
        region: ring.owners for region, ring in build_initial_rings(settings).by_region.items()
    }
    return diagnose(settings, list(views.values()), owners)


def codes(views, settings=SETTINGS):
    return [(one.code, ", ".join(one.nodes)) for one in findings(views, settings)]


def test_healthy_cluster_has_no_findings():
    """Operators ignore a doctor that always finds something."""
    assert findings(sound()) == findings(sound(TWO), TWO) == []


def test_slow_node_is_named_only_if_two_peers_agree():
    views = sound()
    for peer, expected in [("a2", []), ("a3", [("slow", "a1")])]:
        says(views, peer, findings=[make_finding("slow", "a1", others=[peer], lag_s=0.3)])
        assert codes(views) == expected
    assert "takes 0.30 s to respond to a2" in describe_finding(findings(views)[0]).symptom


#: A healthy link to another region.
SEEN = RegionLinkView(["b1", "b2", "b3"], 0.3, "b1", 0, 0, watermark_ms=1_767_225_600_000)
CUT = replace(SEEN, connected=[], queued_writes=400, lag_s=99.0, cut_off_since_ms=1_767_225_600_000)


def of_b(seen, *names):
    """Set what the nodes of region a report about region b."""
    return lambda views: says(views, *names, regions={"b": seen})


def lost(seen):
    """Make region b unresponsive, and set what the nodes of region a report about it."""

    def change(views):
        silent(views, "b1", "b2", "b3")
        of_b(seen, *ALL)(views)

    return change


def unready(reason, **changes):
    return lambda views: says(views, "a2", ready=False, reasons=[reason], **changes)


@pytest.mark.parametrize(
    ("fault", "severity", "code", "about", "values"),
    [
        (lambda views: silent(views, "a2", code="down"), WARNING, "down", "a2", {}),
        (unready("no quorum"), WARNING, "not-ready", "a2", {"reasons": ["no quorum"]}),
        (unready("draining", drain_state=DrainState.DRAINING), WARNING, "draining", "a2", {}),
        (unready("drained", drain_state=DrainState.DRAINED), WARNING, "drained", "a2", {}),
        (
            # A state that an operator requested does not hide other problems.
            lambda views: says(
                views,
                "a2",
                ready=False,
                drain_state=DrainState.DRAINED,
                reasons=["drained", "2 wait"],
            ),
            *(WARNING, "not-ready", "a2", {}),
        ),
        (unready("draining", drain_state=DrainState.STOPPING), NOTE, "stopping", "a2", {}),
        (
            lambda views: says(views, "a1", "a2", hints={"a3": PendingHints(5, 100)}),
            *(NOTE, "hints", "a3", {"count": 10, "others": ["a1", "a2"]}),
        ),
        (
            lambda views: says(views, "a1", "a2", old_hosts_trying_to_rejoin={"a3": "10.0.0.3"}),
            *(WARNING, "returned", "a3", {"host": "10.0.0.3"}),
        ),
        (
            lambda views: says(views, "a3", fenced_partitions=[0, 1]),
            WARNING,
            "rebuild",
            "a3",
            {"count": 2},
        ),
        (of_b(CUT, *ALL), WARNING, "region-cut-off", "region a", {"region": "b", "count": 1200}),
        (lost(SEEN), CRITICAL, "region-silent", "region b", {"names": ["b1", "b2", "b3"]}),
        (lost(CUT), CRITICAL, "region-lost", "region b", {"others": ["region a"]}),
        (
            of_b(replace(SEEN, lag_s=90.0, slowest_node="b2"), *ALL),
            *(WARNING, "region-behind", "region a", {"region": "b", "slowest": "b2"}),
        ),
        (
            of_b(replace(SEEN, queued_writes=5, outbox_fullness=0.63), "a2"),
            *(WARNING, "region-log", "region a", {"region": "b", "fullness": 0.63}),
        ),
        (
            of_b(replace(SEEN, partitions_awaiting_repair=12), "a3"),
            *(NOTE, "region-owed", "region a", {"region": "b", "count": 12}),
        ),
    ],
)
def test_each_fault_produces_exactly_one_finding(fault, severity, code, about, values):
    views = sound(TWO if code.startswith("region-") else SETTINGS)
    fault(views)
    found = findings(views, TWO if code.startswith("region-") else SETTINGS)
    (one,) = [finding for finding in found if finding.code != "region-blocks-takes"]
    assert (one.severity, one.code, one.nodes) == (severity, code, [about])
    assert values.items() <= one.values.items()


def partitioned(views):
    of_b(CUT, *ALL)(views)
    says(views, "b1", "b2", "b3", regions={"a": CUT})


def with_b(**changes):
    def change(views):
        lost(CUT)(views)
        says(views, *ALL, **changes)

    return change


@pytest.mark.parametrize(
    ("fault", "blocked"),
    [
        (lost(CUT), ["region a"]),
        (lambda views: silent(views, "b1", "b2", code="down"), ["region a", "region b"]),
        (partitioned, ["region a", "region b"]),
        (lambda views: silent(views, "b1", code="down"), None),
        (lost(SEEN), None),
        (with_b(gone_regions=["b"]), None),
        (with_b(returning_regions=["b"]), None),
    ],
)
def test_way_out_is_named_once_and_only_while_takes_lack_a_region(fault, blocked):
    views = sound(TWO)
    fault(views)
    found = [one for one in findings(views, TWO) if one.code == "region-blocks-takes"]
    assert [one.values["others"] for one in found] == [blocked] * bool(blocked)


@pytest.mark.parametrize("outage_s", [None, 5.0, BRIEF_OUTAGE_MAX_S - 1, BRIEF_OUTAGE_MAX_S])
def test_nothing_irreversible_is_advised_during_a_brief_outage(outage_s):
    views = sound(TWO)
    lost(CUT)(views)
    if outage_s:
        says(views, *ALL, disconnected_s_by_peer=dict.fromkeys(("b1", "b2", "b3"), outage_s))
    says(views, *ALL, fenced_partitions=[0])
    advice = {one.code: describe_finding(one).advice for one in findings(views, TWO)}
    for code, command in {
        "region-lost": "`stele region gone b`",
        "region-blocks-takes": "`stele region gone b`",
        "copies-silent": "`stele trust a",
    }.items():
        assert (command in advice[code]) == (outage_s == BRIEF_OUTAGE_MAX_S)


@pytest.mark.parametrize(
    ("ages_s", "code"),
    [
        ([None, None, None], ["no-backup"]),
        ([None, 90_000.0, 1e6], []),
        ([None, 1e6, None], ["backup"]),
    ],
    ids=["none", "in time", "old"],
)
def test_outdated_backup_is_reported_only_in_a_secure_cluster(ages_s, code):
    """Regression: backups stopped unnoticed. A single-host cluster is only for experiments."""
    views = sound()
    for name, age_s in zip(views, ages_s, strict=True):
        says(views, name, backup_age_s=age_s, backup_encrypted=True, documents_estimate=5)
    assert findings(views) == []
    found = findings(views, replace(SETTINGS, secure=True))
    assert [(one.code, one.severity) for one in found] == [(name, WARNING) for name in code]
    for name in views:
        says(views, name, backup_age_s=ages_s[1], backup_encrypted=True, backup_required=False)
    assert findings(views, replace(SETTINGS, secure=True)) == []


def test_single_copy_without_a_backup_is_a_note_even_in_a_local_cluster():
    views = sound()
    for name in views:
        says(views, name, backup_age_s=None, documents_estimate=5, copies=1)
    [note] = [finding for finding in findings(views) if finding.code == "no-backup"]
    assert (note.severity.value, note.degrades_cluster) == ("note", False)
    assert "a single copy" in describe_finding(note).symptom


@pytest.mark.parametrize(("count", "codes"), [(2, []), (3, ["backup-ahead"])])
def test_backup_is_ahead_only_if_every_node_lacks_an_update(count, codes):
    views = sound()
    for number, name in enumerate(views):
        says(views, name, followed_backup=FollowedBackupView("id", 1, is_ahead=number < count))
    assert [finding.code for finding in findings(views)] == codes


@pytest.mark.parametrize(("lag_s", "codes"), [(60, []), (61, ["backup-lagging"])])
def test_followed_backup_lags_if_no_node_has_a_recent_confirmation(lag_s, codes):
    views = sound()
    for name, followed in zip(views, [("", 0), ("id", lag_s), ("id", 900)], strict=True):
        says(views, name, backup_age_s=None, followed_backup=FollowedBackupView(*followed))
    assert [finding.code for finding in findings(views)] == codes


@pytest.mark.parametrize(
    ("states", "codes"),
    [
        ([False] * 3, ["backup-unencrypted"]),
        ([False, True, False], []),
    ],
)
def test_backup_without_encryption_is_reported_if_all_nodes_agree(states, codes):
    views = sound()
    for name, state in zip(views, states, strict=True):
        says(views, name, backup_age_s=60.0, backup_encrypted=state)
    assert findings(views) == []
    assert [one.code for one in findings(views, replace(SETTINGS, secure=True))] == codes


@pytest.mark.parametrize("is_intended", [False, True])
def test_plaintext_backup_after_an_encrypted_one_is_a_warning_unless_intended(is_intended):
    views = sound()
    for name in views:
        facts = {"knows_an_encrypted_backup": True, "backup_plaintext_intended": is_intended}
        says(views, name, backup_age_s=60.0, backup_encrypted=False, **facts)
    expected = [] if is_intended else [("backup-unencrypted", "warning")]
    assert [(found.code, found.severity.value) for found in findings(views)] == expected


def test_blocked_rpc_ports_are_reported_before_their_symptoms():
    """All nodes are running, but none can reach another."""
    views = sound()
    for name in ALL:
        others = dict.fromkeys([one for one in ALL if one != name], 60.0)
        says(views, name, ready=False, reasons=["no quorum"], disconnected_s_by_peer=others)
    first, *effects = findings(views)
    assert (first.severity, first.code, first.nodes) == (CRITICAL, "links", [*ALL])
    assert first.values["ports"] == [9101, 9102, 9103]
    assert [one.code for one in effects] == ["not-ready"] * 3


def test_node_rejected_by_all_peers_is_reported_once():
    """The finding names the cause, and does not send the operator to check the network."""
    views = sound()
    why = "cluster secret differs"
    says(views, "a1", "a2", handshake_failures={"a3": why}, disconnected_s_by_peer={"a3": 60.0})
    says(views, "a3", handshake_failures={"a1": why, "a2": why})
    (one,) = findings(views)
    assert (one.severity, one.code, one.nodes) == (CRITICAL, "hellos", ["a3"])
    assert one.values == {"others": ["a1", "a2"], "why": why, "rejection": "secret"}


def test_advice_for_a_handshake_rejection_depends_on_its_code_and_not_its_text():
    views = sound()
    says(
        views,
        "a1",
        "a2",
        handshake_failures={"a3": "reworded"},
        handshake_failure_codes={"a3": "secret"},
    )
    (finding,) = findings(views)
    assert "same cluster.secret" in describe_finding(finding).advice


def test_paused_node_is_not_blamed_for_the_handshakes_that_it_cannot_complete():
    views = sound()
    says(views, "a1", "a3", handshake_failures={"a2": "no handshake in time"})
    assert [finding.code for finding in findings(views)] == ["hellos"]
    silent(views, "a2")
    assert [(finding.nodes, finding.code == "hellos") for finding in findings(views)] == [
        (["a2"], False)
    ]


def test_partition_fenced_on_all_replicas_produces_a_single_finding():
    """Only an operator's decision helps. Regression: each node reported that it would recover."""
    views = sound()
    says(views, *ALL, fenced_partitions=[7], ready=False, reasons=["1 partitions are fenced"])
    says(views, "a2", documents_estimate=9)
    (one,) = findings(views)
    assert (one.severity, one.code, one.nodes) == (CRITICAL, "copies-doubted", [*ALL])
    assert one.values == {"count": 1, "fullest": "a2"}


def test_fenced_nodes_without_documents_are_advised_to_restore():
    """Regression: until their follower came, the only advice was to trust an empty node."""
    views = sound()
    reasons = ["1 partitions are fenced"]
    says(views, *ALL, fenced_partitions=[7], ready=False, reasons=reasons, documents_estimate=0)
    (stuck,) = (finding for finding in findings(views) if finding.code == "copies-doubted")
    assert describe_finding(stuck).advice.startswith("if the data is lost, `stele restore BACKUP`")


def test_region_declared_gone_is_reported_as_a_note_instead_of_an_error():
    """Regression: it stayed critical forever, with advice to start nodes that no longer exist."""
    views = sound(TWO)
    silent(views, "b1", "b2", "b3")
    says(views, "a1", gone_regions=["b"])
    (note,) = findings(views, TWO)
    assert (note.severity, note.code) == (NOTE, "region-gone")
    assert note.values["names"] == ["b1", "b2", "b3"]
    says(views, "a1", nodes_unaware_of_gone_regions=["a3"])
    assert codes(views, TWO) == [("region-gone-unheard", "region b")]
    # Once the region is removed, there is no finding.
    left = sound()
    says(left, "a1", gone_regions=["b"])
    assert findings(left) == []


def test_layout_change_is_a_note_while_it_progresses_and_a_warning_when_it_stalls():
    """There is one finding per region, and it names the nodes that block the change."""
    views = sound()
    changing(views)
    (note,) = findings(views)
    assert (note.severity, note.code, note.nodes) == (NOTE, "layout", ["region a"])
    assert (note.values["left"], note.values["count"]) == (85, 85)
    changing(
        views, since_last_progress_s=400.0, total=9, done=2, data_left_to_hand_over=["3 hints"]
    )
    (stuck,) = findings(views)
    assert (stuck.severity, stuck.code) == (WARNING, "layout-stuck")
    assert stuck.values["left"] == ["7 partitions", "3 hints"]
    silent(views, "a2", code="down")
    assert ("layout-waits", "region a") in codes(views)


def test_doctor_reports_a_disconnected_node_only_as_a_note_if_it_is_not_a_cluster_member():
    views = sound()
    changing(views)
    layout = views["a3"].status.layout
    assert layout
    own = replace(
        layout.own_region_layout, phase="stable", members=layout.own_region_layout.members[:2]
    )
    for name in ALL:
        says(views, name, layout=replace(layout, node=name, regions={"a": own}))
    says(views, "a3", ready=False, reasons=["no member"], disconnected_s_by_peer={"a1": 60.0})
    (finding,) = findings(views)
    assert (finding.severity, finding.code, finding.nodes) == (WARNING, "outside", ["a3"])


#: Node reports (or missing reports) that the doctor must combine, and all expected findings.
ALL_PARTITIONS = list(range(PARTITIONS))
PURGE = {"kind": "unreachable"}
STORIES = {
    "what nodes find of each other is told once, and the worst first": (
        {
            "a1": {"findings": [make_finding("purge", "a3", **PURGE, for_s=310.0)]},
            "a2": {"findings": [make_finding("purge", "a3", **PURGE, for_s=305.0)]},
            "a3": {"findings": [make_finding("disk", "a3")]},
        },
        ["disk a3", "purge a3"],
    ),
    "those that are cut off from the same others are one": (
        {
            "a1": {"disconnected_s_by_peer": {"a2": 60.0, "a3": 60.0}},
            "a2": {"disconnected_s_by_peer": {"a1": 60.0}},
        },
        ["links-of a1"],
    ),
    "regions may be between them": (
        {"a1": {"disconnected_s_by_peer": {"b2": 60.0}}},
        ["links a1, b2"],
    ),
    "a node that only others reach runs": (
        {"a1": {"disconnected_s_by_peer": {"a3": 60.0}}, "a3": "unreachable"},
        ["links a1, a3", "unreachable a3"],
    ),
    "a connection that has just ended is nothing": (
        {"a1": {"disconnected_s_by_peer": {"a3": 1.0}}},
        [],
    ),
    "one that nobody reaches is down": (
        {
            "a1": {"disconnected_s_by_peer": {"a3": 60.0}},
            "a2": {"disconnected_s_by_peer": {"a3": 60.0}},
            "a3": "unreachable",
        },
        ["unreachable a3"],
    ),
    "nodes that wait for the only other owner say for whom": (
        {"a1": {"fenced_partitions": [7]}, "a3": {"fenced_partitions": [7]}, "a2": "down"},
        ["copies-silent a2", "down a2"],
    ),
    "a region is rebuilt from another, and nobody is to be trusted": (
        {name: {"fenced_partitions": ALL_PARTITIONS} for name in ("b1", "b2", "b3")},
        ["rebuild b1", "rebuild b2", "rebuild b3"],
    ),
    "a region that was given up is no source for the others": (
        {
            name: {
                "gone_regions": ["b"],
                "fenced_partitions": [7] if name in ALL else ALL_PARTITIONS,
            }
            for name in (*ALL, "b1", "b2", "b3")
        },
        ["copies-doubted a1, a2, a3", "region-gone-runs region b"],
    ),
    "regions that gave each other up are one finding, and not one for each pair of nodes": (
        {
            name: {
                "gone_regions": ["a", "b"],
                "ready": False,
                "reasons": ["gone"],
                "disconnected_s_by_peer": {"b3": 60.0},
            }
            for name in (*ALL, "b1", "b2")
        },
        ["regions-gone region a, region b"],
    ),
}


@pytest.mark.parametrize("story", STORIES)
def test_reports_of_several_nodes_are_combined_into_the_expected_findings(story):
    said, expected = STORIES[story]
    settings = TWO if re.search(r"\bb\d", str(STORIES[story])) else SETTINGS
    views = sound(settings)
    for name, one in said.items():
        if isinstance(one, str):
            silent(views, name, code=one)
        else:
            says(views, name, **one)
    assert [f"{one.code} {', '.join(one.nodes)}" for one in findings(views, settings)] == expected


def test_joining_node_is_not_reported_as_rebuilding():
    """It is fenced for partitions that it has yet to receive. Any other fence is still reported."""
    views = sound()
    changing(views, total=2, done=0)
    for fenced, also in (([1, 2], []), ([1, 2, 3], [("rebuild", "a1")])):
        says(views, "a1", fenced_partitions=fenced)
        assert codes(views) == [*also, ("layout", "region a")]


AUTH = AuthSettings(jwks="keys.json", issuer="https://id.example/", audience="stele")
TLS = TlsSettings(certificate="fullchain.pem", key="privkey.pem")
WHOLE = replace(SETTINGS, auth=AUTH, tls=TLS)


def tables(settings):
    return SettingsView(settings.values_by_section)


def test_doctor_reports_a_node_that_lacks_the_identity_provider_settings():
    """Regression: users got 401 on every third request, and the doctor found nothing."""
    told = {"a1": tables(WHOLE), "a2": tables(WHOLE), "a3": tables(SETTINGS)}
    (one,) = settings_findings(told)
    assert (one.nodes, one.values["others"]) == (["a3"], ["a1", "a2"])
    assert one.values["keys"] == [
        *("[auth] audience", "[auth] issuer", "[auth] jwks", "[tls] certificate", "[tls] key")
    ]
    # Machine-specific settings and file paths may differ between nodes.
    elsewhere = replace(AUTH, jwks="/etc/keys.json")
    other = replace(WHOLE, auth=elsewhere, http=HttpSettings(connections_max=9))
    assert list(settings_findings({"a1": tables(WHOLE), "a2": tables(other)})) == []


@pytest.mark.parametrize(
    ("zones", "copies", "shared"),
    [
        ("z1 z3 z1", 3, 2),
        ("z1 z2 z1 z2", 3, 2),
        ("z1 z2 z1 z2 z1", 5, 3),
        ("z1 z2 z3 z1", 3, None),
        ("z1 z2 z3 z1 z2", 5, None),
        ("z1 z1 z1", 3, None),
        ("z1 z2", 3, None),
    ],
)
def test_doctor_reports_a_zone_that_has_a_majority_of_the_replicas(zones, copies, shared):
    nodes = [
        replace(SETTINGS.node[0], id=f"a{number}", zone=zone)
        for number, zone in enumerate(zones.split(), 1)
    ]
    replication = replace(SETTINGS.replication, copies=copies)
    settings = SimpleNamespace(
        node=nodes, replication=replication, region_names=["a"], secure=False
    )
    views = [NodeView(node, NodeState.READY, status_of(node)) for node in settings.node]
    assert [(finding.code, finding.values["count"]) for finding in diagnose(settings, views)] == (
        [("zones", shared)] if shared else []
    )


def test_node_that_has_left_is_not_counted_in_its_zone():
    settings = plan_cluster(cluster_id="ab" * 16, nodes=4, regions=1, port_base=8000, config=None)
    views = sound(settings)
    assert codes(views, settings) == []
    views["a2"] = NodeView(views["a2"].node, NodeState.NOT_MEMBER, views["a2"].status, None)
    [finding] = findings(views, settings)
    assert "only in zones z1, z3, so 2 of the 3 copies" in str(describe_finding(finding))


def state(views, edge=None):
    return assess_cluster_health(list(views.values()), edge)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, ClusterHealth.OK),
        ({"findings": [make_finding("disk", "a1")]}, ClusterHealth.DEGRADED),
        ({"warnings": ["is low on disk"]}, ClusterHealth.DEGRADED),
        ({"findings": [make_finding("damage", "a1", count=1)]}, ClusterHealth.OK),
        (
            {"findings": [make_finding("damage-left", "a1", count=2, replaced=1)]},
            ClusterHealth.DEGRADED,
        ),
        ({"members": [MemberView("a2", "dead")]}, ClusterHealth.DEGRADED),
        (
            {"ready": False, "reasons": ["draining"], "drain_state": DrainState.STOPPING},
            ClusterHealth.DEGRADED,
        ),
    ],
)
def test_cluster_state_is_derived_from_the_findings(changes, expected):
    views = sound()
    says(views, "a1", **changes)
    assert state(views) is expected


@pytest.mark.parametrize(
    ("code", "changes"),
    [
        ("links", {"disconnected_s_by_peer": {"b1": 60.0}}),
        ("rebuild", {"fenced_partitions": [0]}),
        ("backup-damaged", {"damaged_backups": ["/backup"]}),
        ("backup-lagging", {"followed_backup": FollowedBackupView("id", 900)}),
    ],
)
def test_problems_that_show_only_across_nodes_degrade_the_cluster_state(code, changes):
    views = sound(TWO)
    says(views, "a1", **changes)
    found = findings(views, TWO)
    assert [finding.code for finding in found] == [code]
    assert assess_cluster_health([*views.values()], None, found) is ClusterHealth.DEGRADED


@pytest.mark.parametrize("code", FINDING_TYPES_BY_CODE)
def test_critical_finding_always_degrades_the_cluster_state(code):
    assert make_finding(code, "a1", severity=CRITICAL).degrades_cluster


@pytest.mark.parametrize("edge_state", [NodeState.READY, NodeState.NOT_READY, NodeState.DOWN])
def test_cluster_is_ok_only_if_its_load_balancer_is_ready(edge_state):
    edge = LoadBalancerView("http://127.0.0.1:8080", edge_state)
    assert (state(sound(), edge) is ClusterHealth.OK) == (edge_state is NodeState.READY)


def test_problems_of_a_non_member_do_not_degrade_the_cluster():
    views = sound()
    says(views, "a1", findings=[make_finding("disk", "a1")], members=[MemberView("a2", "dead")])
    views["a1"] = replace(views["a1"], state=NodeState.NOT_MEMBER)
    assert state(views) is ClusterHealth.OK
    silent(views, *views)
    assert state(views) is ClusterHealth.UNREACHABLE


def test_doctor_reports_a_dead_member_that_is_missing_from_the_cluster_file():
    views = sound()
    says(views, "a1", "a2", members=[MemberView("a4", "dead")])
    assert findings(views) == [
        make_finding("suspected", "a4", severity=WARNING, others=["a1", "a2"])
    ]


def test_down_node_is_reported_once_even_if_its_peers_also_declare_it_dead():
    views = sound()
    says(views, "a1", members=[MemberView("a2", "dead")])
    silent(views, "a2", code="down")
    assert codes(views) == [("down", "a2")]


@pytest.mark.parametrize(
    "changes", [{"warnings": ["cannot reach region b"]}, {"members": [MemberView("a2", "dead")]}]
)
def test_status_limited_to_some_nodes_is_degraded_if_they_report_a_problem_with_another_node(
    changes,
):
    views = sound()
    assert diagnose_node_subset([views["a1"]]) == []
    says(views, "a1", **changes)
    assert assess_cluster_health([views["a1"]]) is ClusterHealth.DEGRADED


@pytest.mark.parametrize(
    ("copies", "down", "severity"),
    [(3, "a1", WARNING), (3, "a1 b2", WARNING), (3, "a1 a2", CRITICAL), (2, "a1", CRITICAL)],
)
def test_node_that_is_down_is_critical_only_if_a_majority_may_be_lost(copies, down, severity):
    settings = replace(TWO, replication=replace(TWO.replication, copies=copies))
    views = sound(settings)
    silent(views, *down.split(), code="down")
    assert {f.severity for f in findings(views, settings) if f.code == "down"} == {severity}
    assert assess_cluster_health(list(views.values())) is ClusterHealth.DEGRADED


@pytest.mark.parametrize(
    ("copies", "hosts", "is_reported"),
    [(1, "abc", True), (2, "abc", True), (1, "aab", True), (1, "aaa", False), (3, "abc", False)],
)
def test_fewer_copies_than_the_hosts_could_hold_are_reported(copies, hosts, is_reported):
    nodes = tuple(replace(n, host=host) for n, host in zip(SETTINGS.node, hosts, strict=True))
    replication = replace(SETTINGS.replication, copies=copies)
    settings = replace(SETTINGS, node=nodes, replication=replication)
    codes = [finding.code for finding in findings(sound(settings), settings)]
    assert codes == ["few-copies"] * is_reported


@pytest.mark.parametrize(
    ("hosts", "is_reported"), [("aaa", True), ("aab", False), (["127.0.0.1"] * 3, False)]
)
def test_secure_cluster_on_one_remote_host_gets_a_note(hosts, is_reported):
    nodes = tuple(replace(n, host=host) for n, host in zip(SETTINGS.node, hosts, strict=True))
    settings = replace(SETTINGS, node=nodes, secure=True)
    assert (("one-host", "documents") in codes(sound(settings), settings)) == is_reported


def test_replication_factor_of_the_layouts_replaces_that_of_the_file():
    nodes = tuple(replace(node, host=node.id) for node in SETTINGS.node)
    settings = replace(SETTINGS, node=nodes).with_copies(1)
    views = sound(settings)
    assert codes(views, settings) == [("few-copies", "documents")]
    views["a2"] = NodeView(nodes[1], NodeState.READY, replace(views["a2"].status, copies=3), None)
    assert codes(views, settings) == []


def test_node_that_is_down_is_not_claimed_to_have_stopped_replication():
    """Only that node knows whether it has unsent writes, and the other nodes keep sending."""
    views = sound(TWO)
    of_b(replace(SEEN, lag_s=45.0, slowest_node="b2"), *ALL)(views)
    views["b2"] = NodeView(views["b2"].node, NodeState.DOWN, None, make_finding("down", "b2"))
    (behind,) = (found for found in findings(views, TWO) if found.code == "region-behind")
    assert str(describe_finding(behind)) == (
        "region a may lack writes from region b, because b2 has not confirmed for 45 s that all "
        "its own writes have arrived; bring back b2; the other nodes send their writes "
        "without it"
    )
