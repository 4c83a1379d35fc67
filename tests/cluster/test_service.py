"""The document service on its own, in front of real nodes."""

import pytest

from scripts.stage.cluster import call
from tests.support.clusters import routing

pytestmark = [pytest.mark.cluster, pytest.mark.real_starts]


def test_nodes_and_document_service_return_the_same_responses(cluster):
    """Three nodes and a router: create on one, read and delete on any other."""
    with routing(cluster) as router:
        instances = [router, *map(cluster.http_url, cluster.nodes)]
        for number, instance in enumerate(instances):
            other = instances[number - 1]
            key = {"Idempotency-Key": f"key-{number}"}
            created = call("POST", f"{instance}/documents?w=2", {"content": "été"}, key)
            again = call("POST", f"{other}/documents?w=2", {"content": "été"}, key)
            assert (created.status, again.status, again.body) == (201, 201, created.body)
            assert again.headers["Idempotency-Replayed"] == "true"
            reused = call("POST", f"{other}/documents?w=2", {"content": "autre"}, key)
            assert (reused.status, reused.json["code"]) == (422, "key-reused")
            document = f"/documents/{created.json['id']}"
            bodies = [call("GET", f"{each}{document}?r=2").body for each in instances]
            assert bodies == [bodies[0]] * len(instances)
            assert call("DELETE", f"{other}{document}?w=3").status == 204
            assert [call("GET", f"{each}{document}").status for each in instances] == [410] * 4
            gone = call("POST", f"{instance}/documents", {"content": "été"}, key)
            assert (gone.status, gone.json["code"]) == (410, "deleted")
        # The document service keeps spans that the nodes don't have, and is queried on demand.
        trace_id = "5e" * 16
        headers = {"traceparent": f"00-{trace_id}-00f067aa0ba902b7-01"}
        assert call("POST", f"{router}/documents", {"content": "x"}, headers).status == 201
        nodes_only = cluster.stele("trace", trace_id)
        assert "POST /documents" not in nodes_only.stdout
        assert "--at HOST:PORT" in nodes_only.stderr
        told = cluster.stele("trace", trace_id, "--at", f"127.0.0.1:{cluster.port_base + 2109}")
        assert "POST /documents" in told.stdout
        assert "rpc.merge" in told.stdout
        assert told.stderr == ""
        assert "HOST:PORT" in cluster.stele("trace", trace_id, "--at", "there", exit_code=2).stderr
