"""A request that cannot be hedged follows a probe to a healthy server, in every client."""

import json
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import product

import pytest
import stele

from docservice.client import hedging
from tests.clients import proxy as faults
from tests.clients.drivers import PATIENCE_S, Failure, needs_node
from tests.clients.scenarios import A, B, fault, scenario, steady
from tests.support.npm import run_module

pytestmark = pytest.mark.xdist_group("probes")

ALLOWED = {"Stele-Hedging": "takes"}
ANNOUNCED = ALLOWED | {"Stele-Probe": "true"}
NODES, BALANCER, PROBE = {"a": A}, {"a": A[:1]}, {"path": "/probe"}


def links(starts_s, *faults, headers=ANNOUNCED, **options):
    """Creates with a subject, which are not hedged. The first one learns of the probes."""
    options |= {"takes": False, "subjects": ["ann"], "headers": headers}
    return scenario([0, *starts_s], *faults, **options)


def sent(result, path, from_s=0.5):
    return Counter(url for at_s, url, to in result["log"] if to == path and at_s >= from_s)


def test_write_avoids_a_node_that_is_hung_or_cut_off(play):
    def sick(url):
        late = fault([url], "success") | PROBE | {"delay_s": 0.75}
        return {"hung": [fault([url], "hang")], "cut off": [fault([url], "hang"), late]}

    results = play(
        {
            f"{url} {name} {rate}": links(steady(rate, seconds, 1.2), *faults)
            for url in A
            for name, faults in sick(url).items()
            for rate, seconds in ((100, 1), (0.1, 90))
        }
    )
    for name, result in results.items():
        assert (result["failed"], result["slowest_s"] < 0.15) == ([], True), name
        assert {*sent(result, "/secrets")} <= {*A} - {name.split()[0]}


def test_failed_probe_moves_a_write_to_the_next_region(play):
    regions = {"a": A[:1], "b": B[:1]}
    faults = {code: fault(A, code) for code in ("hang", "reset")}
    # More requests than the retry budget could pay for.
    results = play({name: links([1] * 50, each, regions=regions) for name, each in faults.items()})
    for result in results.values():
        assert (result["failed"], sent(result, "/secrets")) == ([], {B[0]: 50})


def test_burst_shares_one_probe_and_a_busy_client_sends_ten_a_second(play):
    results = play(
        {
            "burst": links([1] * 300, regions=BALANCER),
            "busy": links(steady(300, 1, 1), regions=BALANCER),
        }
    )
    assert [sent(each, "/probe").total() for each in results.values()] == [1, 9]


def test_lone_survivor_only_delays_a_write_even_if_the_deadline_is_short(play):
    late = fault(A, "success") | PROBE | {"delay_s": 0.75}
    results = play({s: links([1], late, regions=BALANCER, deadline_s=s) for s in (0.2, 9.5)})
    assert [(r["failed"], round(r["slowest_s"], 1)) for r in results.values()] == [
        ([], 0.1),
        ([], 0.8),
    ]


def test_pause_of_the_only_server_fails_no_write(play):
    pause = fault(A, "success", 1, 3.5) | {"pauses": True}
    assert play({"": links([1] * 50, pause, regions=BALANCER)})[""]["failed"] == []


def test_proxy_that_breaks_only_the_probe_changes_no_call(play):
    """In a browser, a response without CORS headers looks like a reset."""
    broken = {code: fault(A, code, 0) | PROBE for code in ("404 page", "reset")}
    broken["503 page"] = broken["reset"] | {"body": {"status": 503}}
    regions = {"a": A[:1], "b": B[:1]}
    results = play({n: links(steady(20, 6, 1), f, regions=regions) for n, f in broken.items()})
    for result in results.values():
        assert (result["failed"], sent(result, "/secrets")) == ([], {A[0]: 120})
        assert (sent(result, "/probe"), result["slowest_s"] < 0.05) == ({A[0]: 2}, True)


def test_probe_renews_the_permission_to_hedge_a_take(play):
    silent = fault(A, "success", 0) | {
        "path": "/secrets",
        "headers": {"Stele-Region": "a", "Stele-Probe": "true"},
    }
    hang = fault(A, "hang", 0, 0.05) | {"path": "/secrets/take"}
    result = play({"": scenario([0], silent, hang, regions=BALANCER, headers=ANNOUNCED)})[""]
    assert [path for _, _, path in result["log"]] == ["/secrets", "/probe", *["/secrets/take"] * 2]
    assert result["slowest_s"] < 0.1


def test_probes_do_not_hide_that_a_server_rejects_every_write(play):
    full = fault(A[:1], "disk-low") | {"path": "/secrets"}
    with_probes, without = play(
        {
            n: links(steady(5, 20, 1), full, regions=NODES, headers=h)
            for n, h in enumerate((ANNOUNCED, ALLOWED))
        }
    ).values()
    assert with_probes["failed"] == []
    assert sent(with_probes, "/secrets")[A[0]] <= sent(without, "/secrets")[A[0]] + 2


@pytest.mark.slow
def test_probes_add_few_requests_to_an_overload(play):
    def overloaded(regions, load):
        busy = fault(A, "success") | {"delay_s": load * len(regions["a"]) / 200, "queues": True}
        return links(steady(200, 5, 1), busy, regions=regions)

    grid = product((NODES, BALANCER), (1.2, 2))
    for result in play({n: overloaded(*each) for n, each in enumerate(grid)}).values():
        assert sent(result, "/probe").total() < 0.1 * sent(result, "/secrets").total()


# Over real sockets.


def as_a_node(request):
    return request.forward().replace(b"Stele-Testing: true", b"Stele-Probe: true")


def targets(proxy):
    return [request.target.partition("?")[0].rstrip("/") for request in proxy.requests]


def test_probe_has_the_token_and_nothing_else_of_its_call(driver, proxy, name):
    driver.connect(proxy.url, token="token")
    proxy.otherwise = as_a_node
    driver.create("text", key=name)
    driver.take({"key": name})
    # On a busy machine, the probe may get a hedge.
    assert [*dict.fromkeys(targets(proxy))] == ["/documents", "/probe", "/documents/take"]
    assert proxy.requests[1].headers["authorization"] == "Bearer token"
    assert not proxy.requests[1].headers.keys() & {"stele-session", "request-nonce"}


def test_test_server_gets_no_probe(client, proxy, name):
    client.put("text", key=name)
    client.take({"key": name})
    assert targets(proxy) == ["/objects", "/documents/take"]


def test_client_without_retries_sends_no_probe(proxy, name):
    proxy.otherwise = as_a_node
    with stele.Client(proxy.url, retrying=stele.Retrying(budget_max=0)) as client:
        client.put("text", key=name)
        client.take(key=name)
    assert targets(proxy) == ["/objects", "/documents/take"]


@pytest.mark.parametrize("loss", [faults.hang_up, faults.reset, faults.stall])
def test_put_survives_a_pooled_connection_that_was_lost_unnoticed(client, proxy, name, loss):
    """A frozen process runs no timer that would have closed the connection."""
    proxy.otherwise = as_a_node
    client.create("text")
    lost = proxy.requests[0].connection
    proxy.otherwise = lambda request: (loss if request.connection is lost else as_a_node)(request)
    assert not isinstance(client.put("text", key=name), Failure)
    assert targets(proxy).count("/objects") == 1


def test_probe_is_repeated_after_a_hedge_has_won_at_the_same_url(play):
    hang = fault(A, "hang", 1, 1.01)
    result = play({"": links([1], hang, regions=BALANCER)})[""]
    assert [path for _, _, path in result["log"][1:]] == [*["/probe"] * 3, "/secrets"]


@needs_node
def test_javascript_probes_work_in_a_test_with_fake_timers(proxy):
    program = f"""
const client = new Stele({json.dumps(proxy.url)});
await client.create("text");
const alive = setInterval(() => {{}}, 1000);
globalThis.setTimeout = () => ({{ unref() {{}}, refresh() {{}} }});
await Promise.all([1, 2].map(() => client.put("text", {{ key: crypto.randomUUID() }})));
clearInterval(alive);
"""
    proxy.otherwise = as_a_node
    run_module("index.js", "Stele", program)
    assert (targets(proxy)[1], targets(proxy).count("/objects")) == ("/probe", 2)


def test_probe_needs_no_free_connection(proxy, name, monkeypatch):
    """A probe that waited behind the stuck requests of a hung node would get no hedge."""
    monkeypatch.setattr(hedging, "_PROOF_S", 0)
    is_stuck, is_probed = threading.Event(), threading.Event()

    def hang_the_first_put(request):
        if is_stuck.is_set():
            is_probed.set()
        elif request.method == "PUT":
            is_stuck.set()
            assert is_probed.wait(PATIENCE_S)
        return as_a_node(request)

    proxy.otherwise = hang_the_first_put
    options = {"connections_max": 1, "retrying": stele.Retrying(try_timeout_s=3 * PATIENCE_S)}
    with stele.Client(proxy.url, deadline_s=6 * PATIENCE_S, **options) as client:
        client.create("text")
        with ThreadPoolExecutor(1) as thread:
            stuck = thread.submit(client.put, "text", key=name)
            assert is_stuck.wait(PATIENCE_S)
            assert client.put("text", key=name).id == stuck.result().id


@needs_node
def test_javascript_signal_aborts_a_probe_and_the_calls_that_wait_for_it(proxy):
    program = f"""
const client = new Stele({json.dumps(proxy.url)}, {{ deadlineMs: 600000, tryTimeoutMs: 300000 }});
await client.create("text");
const signal = AbortSignal.timeout(20);
const put = (key) => client.put("text", {{ key, signal }}).catch((error) => error.name);
console.log(...(await Promise.all(["a", "b"].map(put))));
"""
    proxy.script.append(as_a_node)
    proxy.otherwise = faults.stall
    assert run_module("index.js", "Stele", program).split() == ["TimeoutError"] * 2
    assert "/objects" not in targets(proxy)
