"""Three real nodes keep their promises while one of them is killed, and after it returns."""

import pytest

from scripts.stage.cluster import call, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.real_starts]


def test_no_write_or_delete_is_lost_when_a_node_is_killed(cluster):
    def create(node, content, w):
        response = call("POST", f"{cluster.http_url(node)}/documents?w={w}", {"content": content})
        assert response.status == 201
        return f"/documents/{response.json['id']}"

    def read_all(node, r):
        paths = kept, deleted, missed
        responses = [call("GET", f"{cluster.http_url(node)}{path}?r={r}") for path in paths]
        return [each.json["content"] if each.status == 200 else each.status for each in responses]

    kept, deleted = create("a3", "kept", w=3), create("a3", "deleted", w=3)
    cluster.kill("a3")
    missed = create("a1", "missed", w=2)
    assert call("DELETE", f"{cluster.http_url('a1')}{deleted}?w=2").status == 204
    assert read_all("a2", r=2) == ["kept", 410, "missed"]

    cluster.restore_all_nodes()
    wait_until(lambda: read_all("a3", r=1) == ["kept", 410, "missed"])
    assert read_all("a3", r=3) == ["kept", 410, "missed"]
