"""A bulk read of known documents needs few requests, and still never returns an older state."""

import json
from random import Random

import pytest
import stele

from docservice.client.errors import CATALOGUE
from tests.clients.drivers import Failure
from tests.clients.proxy import response

NOT_FOUND = {"status": 404, "problem": {"code": "not-found", "status": 404}}
NOT_FOUND["problem"] |= {"title": CATALOGUE["not-found"].title, "outcome": "not_applied"}


def shown(results):
    return [item.code if isinstance(item, Failure) else item["content"] for item in results]


def results_of(reply):
    return json.loads(reply.partition(b"\r\n\r\n")[2])["results"]


class StaleReplica:
    """Serves an earlier result of a document, unless the request has its latest session token."""

    def __init__(self):
        self.earlier, self.tokens = {}, {}

    def __call__(self, request):
        reply = request.forward()
        head = reply.partition(b"\r\n\r\n")[0].decode()
        token = head.partition("Stele-Session: ")[2].partition("\r\n")[0]
        if not request.target.startswith("/documents/_bulk"):
            self.tokens.setdefault(request.target.split("/")[-1], set()).add(token)
            return reply
        brought = request.headers.get("stele-session", "").split(",")
        ids = [operation["id"] for operation in json.loads(request.body)["operations"]]
        results = [
            self.earlier[id_] if id_ in self.earlier and self.tokens[id_].isdisjoint(brought) else r
            for id_, r in zip(ids, results_of(reply), strict=True)
        ]
        for id_ in self.earlier.keys() & ids:
            if not self.tokens[id_].isdisjoint(brought):
                # The client replaces its token with this one, which may have a later date.
                self.tokens[id_].add(token)
        body = json.dumps({"errors": True, "results": results}).encode()
        return response(200, body, {"Stele-Session": token})


def test_random_reads_of_known_documents_need_at_most_two_requests(client, proxy, reusing):
    with stele.Client(reusing) as writer:
        ids = [created.id for created in writer.create_many(["text"] * 500)]
        writer.delete_many(ids[:100])
    random = Random(1)
    for _ in range(20):
        proxy.requests.clear()
        wanted = random.sample(ids, 200)
        expected = ["deleted" if id_ in ids[:100] else "text" for id_ in wanted]
        assert shown(client.get_many(wanted)) == expected
        assert len(proxy.requests) <= 2


@pytest.fixture
def known(client, proxy):
    """Ids with so many session tokens that a bulk read omits them."""
    ids = [client.create("text")["id"] for _ in range(80)]
    proxy.requests.clear()
    assert shown(client.get_many(ids)) == ["text"] * 80
    assert proxy.header_values("stele-session") == [None]
    return ids


def test_document_that_another_client_has_deleted_is_read_again_with_its_token(
    client, proxy, reusing, known
):
    with stele.Client(reusing) as other:
        other.delete(known[7])
    proxy.requests.clear()
    assert shown(client.get_many(known)) == ["text"] * 7 + ["deleted"] + ["text"] * 72
    assert json.loads(proxy.requests[1].body)["operations"] == [{"op": "get", "id": known[7]}]
    assert proxy.header_values("stele-session")[1]


@pytest.mark.parametrize("at", [0, 79], ids=["first", "last"])
def test_replica_that_lacks_a_known_document_does_not_hide_it(client, proxy, known, at):
    proxy.otherwise = replica = StaleReplica()
    client.get({"id": known[at]})
    replica.earlier[known[at]] = NOT_FOUND
    for _ in range(2):
        assert shown(client.get_many(known)) == ["text"] * 80


@pytest.mark.parametrize("at", [0, 79], ids=["first", "last"])
@pytest.mark.parametrize("ending", ["delete", "take"])
def test_replica_that_lacks_a_delete_does_not_bring_the_document_back(
    client, proxy, known, at, ending
):
    live = results_of(proxy.requests[0].forward())[at]
    proxy.otherwise = replica = StaleReplica()
    getattr(client, ending)({"id": known[at]})
    replica.tokens[known[at]] = set().union(*replica.tokens.values())
    replica.earlier[known[at]] = live
    assert shown(client.get_many(known))[at] == "deleted"


def test_delete_that_a_bulk_read_has_shown_is_not_undone(client, proxy, reusing, known):
    live = results_of(proxy.requests[0].forward())[79]
    with stele.Client(reusing) as other:
        other.delete(known[79])
    assert shown(client.get_many(known[79:])) == ["deleted"]

    def ignore_the_delete(request):
        results = [*results_of(request.forward())[:79], live]
        return response(200, json.dumps({"errors": True, "results": results}).encode())

    proxy.requests.clear()
    proxy.script.append(ignore_the_delete)
    assert shown(client.get_many(known))[79] == "deleted"
    assert [bool(tokens) for tokens in proxy.header_values("stele-session")] == [False, True]
