"""Load balancer configuration for clusters of any shape: backends, priorities and retries."""

import io
import json
import re
import time
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from rich.console import Console
from typer.testing import CliRunner

from cluster.__main__ import app
from cluster.commands.nodes import describe_endpoints
from cluster.commands.tables import print_renderables
from cluster.directory import ClusterDirectory
from cluster.edge import haproxy, policy
from cluster.edge.envoy import envoy_configuration, envoy_endpoint_discovery_config
from cluster.edge.haproxy import haproxy_configuration
from cluster.errors import UsageError
from cluster.local import balancer, launch
from kvnode.config.nodefile import TrustBundle
from kvnode.config.writing import write_credentials_file
from kvnode.security.authority import new_certificate_authority
from kvnode.security.identity import SHARED_NODE_DNS_NAME
from kvnode.topology.settings import EdgeSettings, HttpSettings
from kvnode.views.cluster import LoadBalancerView, NodeState
from tests.support.plans import planned
from tests.support.project import ROOT

EXAMPLE = ROOT / "deploy" / "haproxy.cfg"


clusters = st.builds(
    planned,
    st.dictionaries(st.sampled_from(["a", "b", "eu-1"]), st.integers(1, 4), min_size=1),
    st.builds(
        HttpSettings,
        request_timeout_ms=st.integers(1, 60_000),
        idle_timeout_s=st.floats(0.5, 1e4),
        connections_max=st.integers(1, 10_000),
    ),
)


@pytest.mark.slow
@given(clusters)
def test_envoy_lists_all_nodes_with_the_local_region_first(settings):
    """A missing node would sit idle, and a misplaced one would add cross-region latency.

    The static list and the list in a file must be equal. The first is for a load balancer that
    someone else runs, and the second for clusters whose nodes change.
    """
    files = {region: f"/run/{region}.json" for region in settings.region_names}
    named = envoy_configuration(settings)["static_resources"]
    from_files = envoy_configuration(settings, files)["static_resources"]
    assert json.loads(json.dumps(named)) == named
    assert named["listeners"] == from_files["listeners"]
    assert named["clusters"].pop() == from_files["clusters"].pop(), "the one for statistics"
    for region in reversed(settings.region_names) if len(files) > 1 else ():
        attempts = named["clusters"].pop()
        assert attempts == from_files["clusters"].pop()
        own, following, *_ = map(policy.backend_name, policy.failover_order(settings, region))
        names = [entry["name"] for entry in attempts["cluster_type"]["typed_config"]["clusters"]]
        assert names == [own, own, following]
    clusters = zip(settings.region_names, named["clusters"], from_files["clusters"], strict=True)
    ports = [one["address"]["socket_address"]["port_value"] for one in named["listeners"]]
    assert ports == [*range(8080, 8081 + len(files)), 10_080]
    for region, cluster, dynamic in clusters:
        assert cluster["name"] == policy.backend_name(region)
        (for_each,) = cluster["circuit_breakers"]["per_host_thresholds"]
        # A node closes excess connections, which can lose an in-flight create without a key.
        assert for_each["max_connections"] <= settings.http.connections_max
        assignment = cluster.pop("load_assignment")
        known = {
            one["endpoint"]["hostname"]: (
                priority["priority"],
                one["endpoint"]["address"]["socket_address"]["port_value"],
                one["endpoint"]["health_check_config"]["port_value"],
            )
            for priority in assignment["endpoints"]
            for one in priority["lb_endpoints"]
        }
        order = policy.failover_order(settings, region)
        assert (order[0], sorted(order)) == (region, sorted(settings.region_names))
        assert known == {
            node.id: (order.index(node.region), node.http_port, node.ops_port)
            for node in settings.node
        }
        # A single healthy node must be enough to keep all traffic in its region.
        spare = assignment["policy"]["overprovisioning_factor"] / 100
        assert spare / len(settings.region_nodes(region)) >= 1
        source = dynamic.pop("eds_cluster_config")["eds_config"]["path_config_source"]
        assert source == {"path": files[region]}
        assert (dynamic.pop("type"), cluster.pop("type")) == ("EDS", "STATIC")
        assert dynamic == cluster
        (of_file,) = envoy_endpoint_discovery_config(settings, region)[
            "resources"
        ]  # Envoy allows only one
        assert of_file.pop("@type").endswith("ClusterLoadAssignment")
        assert of_file == assignment
    # Otherwise a create without a key could be sent on a closing connection and be lost.
    assert policy.upstream_idle_timeout_s(settings) < settings.http.idle_timeout_s


def test_envoy_node_list_is_replaced_atomically(tmp_path):
    """Envoy reloads when the file is replaced, and would reject a partly written one."""
    var = ClusterDirectory(tmp_path)
    balancer.update_load_balancer_nodes(var, planned({"a": 3, "b": 1}))
    assert not any(tmp_path.iterdir()), "no edge was ever started"
    var.load_balancer_config_file.parent.mkdir()
    var.load_balancer_config_file.write_text("{}")
    var.load_balancer_endpoints_file("a").write_text("{}")
    before = var.load_balancer_endpoints_file("a").stat().st_ino
    settings = planned({"a": 4, "b": 1})
    balancer.update_load_balancer_nodes(var, settings)
    for region in "ab":
        file = var.load_balancer_endpoints_file(region)
        assert json.loads(file.read_text()) == envoy_endpoint_discovery_config(settings, region)
    assert var.load_balancer_endpoints_file("a").stat().st_ino != before
    assert {path.suffix for path in var.load_balancer_config_file.parent.iterdir()} == {".json"}


def sections_of(text):
    sections = {}
    for line in text.splitlines():
        if line.startswith(" "):
            sections[list(sections)[-1]].append(line.strip())
        elif line and not line.startswith("#"):
            sections[line] = []
    return sections


def test_node_hostnames_are_resolved_periodically():
    """Addresses change, and one unresolvable name must not keep a balancer from other nodes."""
    settings = planned({"a": 2, "b": 1})
    first, *others = settings.node
    named = replace(settings, node=(replace(first, host="node1.example"), *others))
    for files in (None, {"a": "a.json", "b": "b.json"}):
        for cluster in envoy_configuration(named, files)["static_resources"]["clusters"][:2]:
            assert cluster["type"] == "STRICT_DNS"
    sections = sections_of(haproxy_configuration(named))
    assert "parse-resolv-conf" in sections["resolvers dns"]
    (server, other, *_) = [one for one in sections["backend from-a"] if one.startswith("server ")]
    for word in ("node1.example:8101 ", "init-addr last,libc,none", "resolvers dns"):
        assert word in server
    assert "resolve" not in other
    assert "resolvers" not in haproxy_configuration(settings)


def test_haproxy_example_matches_the_generated_config():
    """Error texts must also be safe to use in single quotes and in a log format.

    SNI is set explicitly, because HAProxy 3.3 and later would send and verify the host of the
    client's request.
    """
    assert EXAMPLE.read_text(encoding="utf-8") == haproxy_configuration(planned({"a": 3, "b": 3}))
    for problem in haproxy._ERROR_RESPONSES:
        assert not set("'%\\") & set(problem["title"] + problem["detail"])
    text = haproxy_configuration(planned({"a": 1}), policy.LoadBalancerTlsFiles("ca", "crt", "key"))
    (line,) = (line for line in text.splitlines() if "verifyhost" in line)
    assert f"sni str({SHARED_NODE_DNS_NAME}) check-sni {SHARED_NODE_DNS_NAME}" in line


@pytest.mark.parametrize(
    ("envoy", "port", "started", "said"),
    [
        (Path("envoy"), 8080, ["edge"], ""),
        (Path("envoy"), 0, [], ""),
        (None, 0, [], ""),
        (None, 8080, [], "no edge: Envoy is not installed"),
    ],
)
def test_cluster_starts_without_a_load_balancer_if_envoy_is_missing(
    monkeypatch, envoy, port, started, said
):
    """A missing Envoy must not block a first cluster, and is not mentioned if none was wanted."""
    monkeypatch.setattr(balancer, "find_envoy", lambda: envoy)
    settings = replace(planned({"a": 1}), edge=EdgeSettings(port=port))
    lines = io.StringIO()
    assert launch.process_names_to_run(settings, Console(file=lines)) == [*started, "a1"]
    assert lines.getvalue().startswith(said)
    assert lines.getvalue().count("\n") == bool(said)


@pytest.mark.parametrize("state", list(NodeState))
@pytest.mark.parametrize("regions", [{"a": 1}, {"b": 1, "a": 1, "c": 1}])
def test_load_balancer_url_is_shown_only_when_it_is_ready(state, regions):
    """Users try the first URL that is printed. With several regions, each has its own URL."""
    lines = io.StringIO()
    view = LoadBalancerView("http://127.0.0.1:8080", state)
    print_renderables(Console(file=lines), *describe_endpoints(planned(regions), view))
    said = lines.getvalue()
    is_ready = state is NodeState.READY
    assert re.findall(r"http://[\d.:]+", said)[0] == (
        view.url if is_ready else "http://127.0.0.1:8101"
    )
    assert re.findall(r"region (\w): http://127.0.0.1:(\d+)", said) == [
        (region, str(8081 + place))
        for place, region in enumerate(regions)
        if is_ready and len(regions) > 1
    ]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("", "needs a TLS certificate for clients. Pass --certificate"),
        ("--certificate api.pem", ""),
        ("--certificate api.crt --key api.key", ""),
        ("--certificate api.crt --key other.key", "HAProxy expects the key in api.key"),
        ("--certificate api.crt --key other.key --for envoy", ""),
        ("--certificate api.pem --listen [::]:443", ""),
        ("--certificate api.pem --listen 443", "--listen 443 is not an address"),
        ("--certificate api.pem --listen a:0", "--listen a:0 is not an address"),
    ],
)
def test_haproxy_config_for_a_secure_cluster_validates_tls_options(tmp_path, options, said):
    file, settings = tmp_path / "operator.stele", replace(planned({"a": 3}), secure=True)
    authority = new_certificate_authority(settings.cluster_id, "prod", now_s=time.time())
    own = authority.issue_credentials("operator", settings.cluster_id, "me", now_s=time.time())
    write_credentials_file(file, settings, TrustBundle(authority.certificate, (own,)))
    balancer = [] if "--for" in options else ["--for", "haproxy"]
    arguments = ["edge", "config", "--file", str(file), *balancer, *options.split()]
    result = CliRunner().invoke(app, arguments)
    if said:
        assert isinstance(result.exception, UsageError)
        assert said in str(result.exception)
    else:
        assert (result.exit_code, "ca.crt" in result.output) == (0, True)
        assert ("[::]:443" in result.output) == ("--listen" in options)
