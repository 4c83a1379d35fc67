"""The evidence that a follower needs before it closes a cluster."""

from itertools import product

import pytest
from msgspec.structs import replace

from cluster.backup.format.manifest import FollowState, Manifest
from cluster.backup.writer.closing import History, judge_history, lacks_revocation
from kvnode.security.tokens import TOKEN_LIFETIME_MAX_S
from kvnode.state.registry_kinds import QUOTA, REVOCATION
from kvnode.views.backup import BackupClusterInfo, ClusterConfiguration, SavedMember
from kvnode.views.follower import NodeMark

ID, OWN, OTHER, NOW_S = "ab" * 16, "01" * 16, "02" * 16, 2_000_000_000
PORTS = {"http_port": 1, "rpc_port": 2, "ops_port": 3}
MEMBER = SavedMember(id="a1", region="a", zone="z1", host="a1", **PORTS)
SHAPE = ClusterConfiguration({}, [], [], 3, {"a": 3}, [MEMBER])
STATE = FollowState(ID, 200, 101, instance=OWN, replicated=101)
MANIFEST = Manifest(5, "cluster", 8, 1, "secret", configuration=SHAPE, following=STATE)
INFO = BackupClusterInfo("a1", "a", "cluster", 8, 1, 2, 0, {}, "secret", 1000 * NOW_S, [])
INFO = replace(INFO, configuration=SHAPE)
OLD, EMPTY = NodeMark("", 100, ID, instance=OWN), NodeMark("", 0, "", instance="")
#: One such node keeps a cluster open, whatever its other nodes report.
VETOES = [
    replace(OLD, commit=101),
    replace(OLD, instance=None),
    replace(OLD, instance=OTHER),
    replace(OLD, followed_id=OTHER),
    replace(OLD, has_been_current=True),
]


def test_history_is_lost_only_if_all_nodes_were_read_and_none_has_a_veto():
    for marks, has_read_all in product(product([OLD, EMPTY, *VETOES], repeat=3), (False, True)):
        history = judge_history(MANIFEST, INFO, marks, has_read_all=has_read_all)
        assert (history is History.LOST) == (has_read_all and {*marks} <= {OLD, EMPTY}), marks


@pytest.mark.parametrize(
    ("mark", "knows_a_backup"),
    [(EMPTY, True), (replace(OLD, instance=""), False)],
    ids=["never followed", "followed by an earlier release"],
)
def test_cluster_without_an_instance_id_may_be_another_one(mark, knows_a_backup):
    info = replace(INFO, knows_a_backup=knows_a_backup)
    assert judge_history(MANIFEST, info, [mark], has_read_all=True) is History.NOT_PROVEN


def revocation(age_s):
    return REVOCATION.key("shop"), REVOCATION.row.pack(NOW_S - age_s)


@pytest.mark.parametrize(
    ("saved", "stored", "expected"),
    [
        (revocation(1), [], True),
        (revocation(1), [revocation(2)], True),
        (revocation(1), [revocation(1)], False),
        (revocation(2), [revocation(1)], False),
        (revocation(TOKEN_LIFETIME_MAX_S), [], False),
        ((QUOTA.key("shop"), QUOTA.row.pack(NOW_S, 1.0, 1.0)), [], False),
        ((REVOCATION.key("shop"), b"malformed"), [], False),
    ],
)
def test_only_a_newer_revocation_that_has_not_expired_is_missing(saved, stored, expected):
    info = replace(INFO, token_and_quota_entries=stored)
    assert lacks_revocation(replace(MANIFEST, access=[saved]), info) is expected
