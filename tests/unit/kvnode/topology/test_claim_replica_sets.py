"""New clusters get few replica sets, and the partitions of existing clusters never move."""

import hashlib
import tomllib
from collections import Counter

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.planner import plan_cluster, plan_new_node
from cluster.secure.plan import (
    parse_host_spec,
    plan_host_replacement,
    plan_secure_cluster,
    plan_secure_cluster_from_local,
)
from deploy.helm.stele_chart.settings import configured, parse_config, to_toml
from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.template import render_cluster_file
from kvnode.errors import CannotStart
from kvnode.rpc.handshake import NONCE_BYTES, Handshake, HandshakeError
from kvnode.storage.identity import DatabaseIdentity, decode_identity
from kvnode.topology.claim import assign_owners
from kvnode.topology.rings import build_initial_rings
from tests.support.rings import candidate, candidates_of_a_region

ID = "ab" * 16
#: The zone, host and weight of the node with a given number.
SHAPES = {
    "three zones": lambda n: (f"z{n % 3}", "127.0.0.1", 1.0),
    "three hosts": lambda n: ("z1", f"h{n % 3}", 1.0),
    "a host each": lambda n: ("z1", f"h{n}", 1.0),
    "two zones": lambda n: (f"z{n % 2}", f"h{n % 4}", 1.0),
    "weights": lambda n: (f"z{n % 4}", f"h{n}", 1.0 + n % 3),
}


def region(shape, count):
    return [candidate(f"a{n + 1}", *SHAPES[shape](n)) for n in range(count)]


def count_sets(owners):
    return len(set(map(frozenset, owners)))


def owners_of(cluster):
    return build_initial_rings(cluster).layouts["a"].new


def local(nodes, config=None):
    return plan_cluster(cluster_id=ID, nodes=nodes, regions=1, port_base=8000, config=config)


def read(text, directory):
    (directory / "cluster.toml").write_text(text)
    return read_cluster_file(directory / "cluster.toml")


NEW = local(12)
OLD = msgspec.structs.replace(NEW, initial_placement="scattered", initial_format=6)


@pytest.mark.parametrize(
    ("shape", "count", "scattered", "grouped"),
    [
        ("three zones", 3, "e4d8467898b0", "ca683674390e"),
        ("three zones", 6, "97c665da0d52", "d1a6519920d5"),
        ("three zones", 12, "65bff3f05eff", "0b13049d600c"),
        ("three zones", 30, "73e5d850639a", "1f12a500389d"),
        ("three hosts", 12, "65bff3f05eff", "0b13049d600c"),
        ("a host each", 10, "7a5a08e72808", "e308cd18e437"),
        ("two zones", 9, "00dbdbe2cf2f", "a1f156d14661"),
        ("weights", 11, "1db248c32ca9", "447f415f362a"),
    ],
)
def test_initial_assignments_never_change(shape, count, scattered, grouped):
    """Nodes compute them at every start. Release 0.3 computed the scattered digests."""

    def digest(**placement):
        owners = assign_owners(region(shape, count), 256, 3, **placement)
        return hashlib.blake2b(repr(owners).encode(), digest_size=6).hexdigest()

    assert (digest(), digest(initial_placement="grouped")) == (scattered, grouped)


@settings(max_examples=20)
@given(candidates_of_a_region(), st.integers(1, 5))
def test_a_new_region_has_at_most_one_replica_set_per_node(nodes, copies):
    assert count_sets(assign_owners(nodes, 64, copies, initial_placement="grouped")) <= len(nodes)


@pytest.mark.parametrize("shape", ["three zones", "three hosts"])
@pytest.mark.parametrize("count", [6, 9, 12, 30])
def test_equal_nodes_form_groups_of_three_whether_created_or_added(shape, count):
    nodes = region(shape, count)
    created = assign_owners(nodes, 256, 3, initial_placement="grouped")
    added = assign_owners(nodes, 256, 3, assign_owners(nodes[:3], 256, 3))
    assert count_sets(created) == count_sets(added) == count // 3


def test_a_grouped_region_keeps_few_replica_sets_as_it_grows_and_shrinks():
    nodes = region("three zones", 12)
    six = assign_owners(nodes[:6], 256, 3, initial_placement="grouped")
    twelve = assign_owners(nodes, 256, 3, six)
    assert count_sets(twelve) == 4
    assert count_sets(assign_owners(nodes[:11], 256, 3, twelve)) == 6


def test_both_peers_come_second_in_the_partitions_of_a_node():
    seconds = Counter(second for first, second, _ in owners_of(NEW) if first == "a1")
    assert len(seconds) == 2


def test_a_cluster_file_without_the_key_means_the_scattered_assignment(tmp_path):
    text = render_cluster_file(OLD)
    assert "initial_placement" not in text
    assert count_sets(owners_of(read(text, tmp_path))) == 64
    assert count_sets(owners_of(read(render_cluster_file(NEW), tmp_path))) == 4


def test_the_key_is_written_only_where_it_matters_and_is_wanted(tmp_path):
    """Release 0.3 rejects the key, and the chart derives the files of N founders again."""
    config = tmp_path / "config.toml"
    for nodes, text, placement in (
        (3, "", "scattered"),
        (4, "", "grouped"),
        (3, "[replication]\ncopies = 2", "grouped"),
        (5, "[replication]\ncopies = 5", "scattered"),
        (12, 'initial_placement = "scattered"', "scattered"),
    ):
        config.write_text(text)
        assert local(nodes, config).initial_placement == placement
    hosts = [parse_host_spec(f"a{n}=host{n}") for n in range(3)]
    assert count_sets(owners_of(plan_secure_cluster(ID, hosts, per_host=4)[0])) == 4


@pytest.mark.parametrize("cluster", [OLD, NEW], ids=["scattered", "grouped"])
def test_rewritten_files_give_the_same_owners(cluster, tmp_path):
    secure = plan_secure_cluster_from_local(cluster)[0]
    moved = parse_host_spec("a4=elsewhere")
    joined = (*cluster.node, plan_new_node(cluster, "a13"))
    texts = [
        *map(
            render_cluster_file,
            (
                secure,
                plan_host_replacement(secure, ["a4"], "a4", moved)[0],
                msgspec.structs.replace(cluster, node=joined),
            ),
        ),
        # What the chart does at every start of a pod.
        to_toml(configured(tomllib.loads(render_cluster_file(cluster)), {}, ["hints.window_s"])),
    ]
    for text in texts:
        assert owners_of(read(text, tmp_path)) == owners_of(cluster)


def test_the_values_of_the_chart_cannot_change_the_placement():
    with pytest.raises(ValueError, match="initial_placement is managed by the chart"):
        parse_config('initial_placement = "grouped"', {})


@pytest.mark.parametrize(
    ("created", "edited", "remedy"), [(OLD, NEW, "remove that key"), (NEW, OLD, "back at the top")]
)
def test_a_database_rejects_a_file_with_another_placement(created, edited, remedy):
    stored = decode_identity(DatabaseIdentity.new(created, "a1").encode())
    stored.require_same_node_and_cluster(DatabaseIdentity.new(created, "a1"))
    with pytest.raises(CannotStart, match=remedy):
        stored.require_same_node_and_cluster(DatabaseIdentity.new(edited, "a1"))


def test_identity_row_names_only_a_grouped_placement():
    old, new = (DatabaseIdentity.new(cluster, "a1").encode() for cluster in (OLD, NEW))
    assert msgspec.msgpack.decode(old) == [8, ID, "a1", 256, 0]
    assert msgspec.msgpack.decode(new)[1] == f"{ID} (grouped placement, needs release 0.4)"


def test_processes_with_different_placements_reject_each_other():
    """A document service has no database, and a node with an empty disk has a new one."""
    old, new = (
        Handshake(
            secret=b"secret",
            cluster_id=ID,
            name="a1",
            layouts=build_initial_rings(cluster).layout_versions,
            dialer=cluster is OLD,
            nonce=bytes(NONCE_BYTES),
        )
        for cluster in (OLD, NEW)
    )
    with pytest.raises(HandshakeError, match="different cluster files"):
        new.receive_hello([0, *old.hello_fields()])
