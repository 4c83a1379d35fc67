"""Each kind of request differs from its baseline as its title claims, and tables report it."""

import json
from itertools import islice
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from scripts.bench.clusters import counts_by_path
from scripts.bench.kinds import DEFAULT_CLUSTER, KEY_PREFIX, KINDS, with_baselines
from scripts.bench.requests import Material
from scripts.bench.tables import balancers_table, default_table, requests_table
from scripts.bench.traffic import Plan, Result, measure_kinds
from scripts.bench.versions import THIS_TREE
from tests.support.project import ROOT

BY_NAME = {kind.name: kind for kind in (*KINDS, *DEFAULT_CLUSTER)}
MATERIAL = Material(["a", "b", "c"], ["text"], "token", [f"token-{n}" for n in range(100)])
PLAN = Plan({THIS_TREE: Path(), "old": Path()}, documents=1_000, rounds=3, requests=100)


def sent(name):
    """The target, headers and body of 100 requests."""
    for request in islice(BY_NAME[name].requests(MATERIAL, Random(1)), 100):
        head, _, body = (request.content + request.late).partition(b"\r\n\r\n")
        line, *headers = head.decode().split("\r\n")
        yield line.split()[1], dict(header.split(": ", 1) for header in headers), body


@pytest.mark.parametrize("name", BY_NAME)
def test_benchmark_requests_have_the_right_content_length_and_a_token(name):
    for _, headers, body in sent(name):
        assert int(headers.get("Content-Length", 0)) == len(body)
        assert bool(body) == BY_NAME[name].is_create
        assert headers["Authorization"].startswith("Bearer token")


@pytest.mark.parametrize(
    ("name", "header"),
    [
        ("read-trace", "traceparent"),
        ("read-tokens", "Authorization"),
        ("create-request-id", "X-Request-Id"),
    ],
)
def test_varying_header_benchmarks_send_a_different_value_in_each_request(name, header):
    assert len({headers[header] for _, headers, _ in sent(name)}) == 100


def test_read_by_key_benchmark_requests_exactly_the_preloaded_keys():
    targets = {target for target, _, _ in sent("read-key")}
    assert targets == {f"/documents?key={KEY_PREFIX}{number}" for number in range(3)}


@pytest.mark.parametrize(
    ("name", "fields"),
    [
        ("create", {}),
        ("create-ttl", {"ttl_seconds": 86_400}),
        ("create-null-ttl", {"ttl_seconds": None}),
    ],
)
def test_create_bodies_have_the_expected_fields(name, fields):
    assert json.loads(next(sent(name))[2]) == {"content": "text", **fields}


def test_late_body_benchmark_sends_the_body_separately_from_the_headers():
    request = next(BY_NAME["create-late-body"].requests(MATERIAL, Random(1)))
    assert request.content.endswith(b"\r\n\r\n")
    assert request.late == b'{"content":"text"}'


def test_selecting_a_benchmark_also_selects_the_baseline_that_it_is_compared_with():
    chosen = with_baselines(KINDS, ["create-ttl", "read-tokens"])
    assert [kind.name for kind in chosen] == ["read-token", "read-tokens", "create", "create-ttl"]


def test_native_and_python_request_counts_are_parsed_from_metrics():
    metrics = (
        "# TYPE stele_document_requests_total counter\n"
        'stele_document_requests_total{path="native"} 1.5e+06\n'
        'stele_document_requests_total{node="a1",path="python"} 7.0\n'
        'stele_other_total{path="python"} 1.0\n'
    )
    assert counts_by_path(metrics) == {"native": 1_500_000, "python": 7}


def result(name, cpu_us, *, old_us=100, balancer_us=0, per_second=1_000, native_share=None):
    def lane(node_us):
        return SimpleNamespace(
            cpu_us=[node_us] * 3,
            balancer_cpu_us=[balancer_us] * 3,
            generator_cpu_us=[20] * 3,
            took_ms=[1.0] * per_second,
            seconds=1.0,
        )

    return Result(BY_NAME[name], {THIS_TREE: lane(cpu_us), "old": lane(old_us)}, native_share)


def test_result_table_has_ratios_to_the_baseline_and_to_other_versions():
    results = [result("read", 40), result("read-envoy", 50, balancer_us=90, native_share=0.987)]
    table = requests_table(results, PLAN, [])
    plain, balanced = table.rows
    assert (plain["x plain"], plain["x old"]) == ("", "0.400 ± 0.000")
    assert (balanced["x plain"], balanced["x old"]) == ("1.250 ± 0.000", "0.500 ± 0.000")
    assert (balanced["balancer us"], balanced["native %"]) == (90, 99)
    on_page = table.for_page().rows[1]
    assert list(on_page)[1:] == ["per second", "node us", "x plain", "native %", "balancer us"]
    assert balancers_table(results, PLAN, []).rows == [{"": "Envoy", "us per read": 90}]


def test_table_of_the_default_cluster_has_the_rate_of_each_kind():
    rates = (5_999, 19_999, 1_650, 4_321)
    results = [
        result(kind.name, 100, balancer_us=1, per_second=rate)
        for kind, rate in zip(DEFAULT_CLUSTER, rates, strict=True)
    ]
    assert tuple(row["per second"] for row in default_table(results, PLAN, []).rows) == rates


@pytest.mark.cluster
@pytest.mark.long
async def test_real_clusters_accept_every_kind_of_request(tmp_path):
    """A burst fails on any response that is not a success."""
    kinds = [kind for kind in KINDS if not kind.balancer]
    plan = Plan({THIS_TREE: ROOT}, documents=100, rounds=2, requests=50)
    results = await measure_kinds(tmp_path, kinds, plan, lambda _: None)
    assert [len(result.lanes[THIS_TREE].took_ms) for result in results] == [100] * len(kinds)
