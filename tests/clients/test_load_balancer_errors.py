"""Every client reports each error that Envoy or HAProxy generates with its code and outcome."""

import json
import re

import pytest

from cluster.edge.envoy_replies import error_response_rewrite_rules
from kvnode.topology.settings import ClusterSettings
from tests.clients.drivers import failure
from tests.clients.proxy import response
from tests.support.project import ROOT

pytestmark = pytest.mark.xdist_group("client conformance")


def generated_errors():
    """Read the bodies from both configurations, so that a new one is tested too."""
    for rule in error_response_rewrite_rules(ClusterSettings(cluster_id="0" * 32, node=())):
        yield "envoy", rule["body_format_override"]["json_format"]
    for text in re.findall(r"http-error .*'(.+)'", (ROOT / "deploy/haproxy.cfg").read_text()):
        for outcome in ("not_applied", "unknown"):
            yield "haproxy", json.loads(re.sub(r"%\[.*?]", outcome, text))


ERRORS = {f"{name}-{body['code']}-{body['outcome']}": body for name, body in generated_errors()}


def reply(body, headers=None):
    headers = {"Content-Type": "application/problem+json", **(headers or {})}
    return response(body["status"], json.dumps(body).encode(), headers)


def test_both_configurations_were_read():
    assert {"envoy-overloaded-unknown", "haproxy-unavailable-not_applied"} <= ERRORS.keys()


@pytest.mark.parametrize("body", ERRORS.values(), ids=ERRORS)
def test_error_keeps_its_code_and_outcome(client, proxy, name, body):
    # The pause exceeds the deadline, so the client gives up at once.
    proxy.otherwise = reply(body, {"Retry-After": "3600"})
    expected = body["code"], body["outcome"]
    assert failure(client.create("text")) == failure(client.put("text", key=name)) == expected
    if body["outcome"] == "unknown":
        expected = "take-outcome-unknown", "unknown"
    assert failure(client.take({"key": name})) == expected
    assert failure(client.secrets("take", "ticket", purpose="login")) == expected


@pytest.mark.parametrize("error", [name for name, body in ERRORS.items() if body["retryable"]])
def test_login_survives_a_retryable_error(client, proxy, error):
    proxy.script.append(reply(ERRORS[error]))
    ticket = client.secrets("create", "ann", purpose="login", ttl_seconds=300)["ticket"]
    proxy.script.append(reply(ERRORS[error]))
    assert client.secrets("take", ticket, purpose="login")["content"] == "ann"
