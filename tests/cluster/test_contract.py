"""The API's contract: ``stele.testing.server()`` and a real cluster pass the same tests."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import datetime
from urllib.parse import quote

import pytest
import stele
import stele.testing
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from scripts.stage.cluster import call, wait_until
from tests.support.clusters import QUICK, UNTRACED

BACKENDS = ["stele.testing", pytest.param("cluster", marks=pytest.mark.cluster)]
UNKNOWN_ID = "01890a5d-ac96-774b-bcce-b302099a8057"
HOUR_S, DAY_S = 3600, 86_400
#: A lifecycle of seconds, in place of one of 30 days.
RETENTION_S = 5
SHORT_LIFECYCLE = f"""
[replication]
partitions = 8
[lifecycle]
tombstone_retention_s = {RETENTION_S}
purge_bucket_s = 0.5
sweep_interval_s = 0.3
clock_skew_max_s = 3
"""


@pytest.fixture(params=BACKENDS)
def url(request, shared):
    if request.param == "cluster":
        yield shared(config=QUICK + UNTRACED).http_url("a1")
    else:
        with stele.testing.server() as served:
            yield served


@pytest.fixture
def client(url):
    """A client without a session, so that each result comes from the server."""
    patient = stele.Retrying(try_timeout_s=60)
    with stele.Client(url, session=False, deadline_s=60, retrying=patient) as opened:
        yield opened


@pytest.fixture
def key(request):
    """A key that no other test uses in the shared cluster."""
    return request.node.name


def by_key(url, key):
    return f"{url}/documents?key={quote(key, safe='')}"


@pytest.mark.parametrize("level", [None, "one", "quorum", "all"])
def test_idempotency_key_refers_to_one_document_until_the_document_is_deleted(client, key, level):
    how = stele.How(level)
    created = client.create("text \N{SNOWMAN}", ttl_seconds=HOUR_S, key=key, how=how)
    found = client.get(key=key, how=how)
    assert found == client.get(created.id, how=stele.How(sloppy=False))
    assert (found.content, found.checksum) == ("text \N{SNOWMAN}", created.checksum)
    assert (found.delete_at - found.created_at).total_seconds() == HOUR_S
    again = client.create("text \N{SNOWMAN}", ttl_seconds=HOUR_S, key=key, how=how)
    assert (again.id, again.created_at) == (created.id, created.created_at)
    assert (created.replayed, again.replayed) == (False, True)
    for content, ttl_s in (("other", HOUR_S), ("text \N{SNOWMAN}", None)):
        with pytest.raises(stele.KeyReused):
            client.create(content, ttl_seconds=ttl_s, key=key, how=how)
    for _ in range(2):
        client.delete(key=key, how=how)
    with pytest.raises(stele.Deleted):
        client.get(created.id, how=how)
    with pytest.raises(stele.Deleted):
        client.create("text \N{SNOWMAN}", ttl_seconds=HOUR_S, key=key, how=how)


def test_only_an_unconditional_delete_of_an_unused_key_blocks_a_later_create(client, key):
    with pytest.raises(stele.PreconditionFailed):
        client.delete(key=key, if_match="*")
    with pytest.raises(stele.NotFound):
        client.get(key=key)
    client.delete(key=key)
    with pytest.raises(stele.Deleted, match="can be reused after 2"):
        client.create("text", key=key)


def test_conditional_delete_requires_the_matching_checksum_and_is_idempotent(client):
    created = client.create("text")
    with pytest.raises(stele.PreconditionFailed):
        client.delete(created.id, if_match="0" * 64)
    assert client.get(created.id).content == "text"
    for _ in range(2):
        client.delete(created.id, if_match=created.checksum)
    with pytest.raises(stele.Deleted):
        client.get(created.id)


def test_bulk_operations_succeed_or_fail_independently(url, key):
    def statuses(*operations):
        results = call("POST", f"{url}/documents/_bulk", {"operations": operations}).json["results"]
        return [result["status"] for result in results]

    create, get = {"op": "create", "idempotency_key": key}, {"op": "get", "key": key}
    assert statuses(create | {"content": "a"}, create | {"content": "x" * 2049}) == [201, 413]
    assert statuses(create | {"content": "a"}, create | {"content": "b"}) == [201, 422]
    assert statuses(get, {"op": "get", "id": UNKNOWN_ID}, {"op": "put"}) == [200, 404, 422]
    assert statuses({"op": "delete", "key": key}) == [204]
    assert statuses(get, create | {"content": "a"}) == [410, 410]


def test_session_can_be_resumed_from_its_token(client):
    with client.session() as session:
        kept, deleted = client.create_many(["kept", "deleted"])
        client.delete(deleted.id)
    with client.session(session.token):
        found, gone = client.get_many([kept.id, deleted.id])
    assert (found.content, type(gone)) == ("kept", stele.Deleted)
    with client.session("AAAA") as damaged:
        assert client.get(kept.id).content == "kept"
    assert damaged.token not in ("", "AAAA")


def test_responses_have_the_documented_headers(url):
    created = call("POST", f"{url}/documents?w=all", {"content": "text"})
    assert created.headers["Stele-Acks"] == "3/3; n=3; hints=0"
    document = url + created.headers["Location"]
    etag = call("GET", document).headers["ETag"]
    assert etag == f'"{created.json["checksum"]}"'
    assert call("GET", document, headers={"If-None-Match": etag}).status == 304
    assert (call("HEAD", document).status, call("PUT", document, {}).status) == (200, 405)
    assert call("GET", f"{document}?r=4").json["code"] == "invalid-consistency"


# Bytes, erasure and read-once


def test_binary_content_and_media_type_round_trip(client, key):
    data = bytes(range(256)) * 8
    created = client.create(data, key=key, media_type="image/png")
    assert client.create(data, key=key, attributes={"media_type": "image/png"}).replayed
    with pytest.raises(stele.KeyReused):
        client.create(data, key=key, media_type="image/gif")
    [text] = client.create_many([stele.NewDocument("é".encode(), media_type="text/plain")])
    binary, typed = client.get_many([created.id, text.id])
    assert binary == client.get(key=key)
    assert (binary.data, binary.attributes) == (data, {"media_type": "image/png"})
    assert (typed.content, typed.data, typed.media_type) == ("é", "é".encode(), "text/plain")


@pytest.mark.parametrize("content", ["x" * 2049, b"\xff" * 2049, "x" * 1_000_000], ids=len)
def test_content_over_the_default_limit_is_rejected(client, content):
    with pytest.raises(stele.ContentTooLarge):
        client.create(content)
    assert [type(result) for result in client.create_many([content])] == [stele.ContentTooLarge]


def test_delete_with_erase_works_on_live_and_already_deleted_documents(client, key):
    live, deleted, in_bulk = client.create_many([stele.NewDocument("a", key=key), "b", "c"])
    client.delete(deleted.id)
    client.delete(key=key, erase=True)
    client.delete(deleted.id, erase=True)
    assert client.delete_many([in_bulk.id], erase=True) == [None]
    results = client.get_many([live.id, deleted.id, in_bulk.id], how=stele.How("quorum"))
    assert [type(result) for result in results] == [stele.Deleted] * 3


def test_exactly_one_of_several_concurrent_take_requests_gets_the_document(client, key):
    def take(_):
        with suppress(stele.Deleted):
            return client.take(key=key).data

    with pytest.raises(stele.NotFound):
        client.take(key=key)
    created = client.create(b"\xffsecret", key=key)
    with ThreadPoolExecutor(8) as threads:
        assert [*filter(None, threads.map(take, range(8)))] == [b"\xffsecret"]
    for call_again in (client.get, client.take):
        with pytest.raises(stele.Deleted):
            call_again(created.id)


# Keys


def test_any_utf8_key_is_accepted(client, key):
    @settings(max_examples=15, suppress_health_check=list(HealthCheck))
    @given(st.text(st.characters(exclude_categories=["Cs"]), max_size=20))
    @example("café 世界 \N{GRINNING FACE}")
    @example("\0\r\n\t\x7f\ufeff\ufffd")
    @example("é+%C3%A9&key=#?/ ")
    def check(suffix):
        single, in_bulk = f"{key} {suffix}", f"{key}, bulk {suffix}"
        created = client.create(suffix, key=single)
        again, other = client.create_many(
            [stele.NewDocument(suffix, key=name) for name in (single, in_bulk)]
        )
        assert (again.id, again.replayed) == (created.id, True)
        assert client.get(key=in_bulk).id == other.id != created.id
        assert [found.content for found in client.get_many(keys=[single])] == [suffix]

    check()


def test_keys_are_compared_as_bytes(client, key):
    spellings = [key + name for name in ("caf\xe9", "cafe\u0301", "CAF\xc9", "caf%C3%A9", "caf")]
    assert len({client.create(name, key=name).id for name in spellings}) == len(spellings)
    client.delete(key=spellings[0])
    assert [client.get(key=name).content for name in spellings[1:]] == spellings[1:]


def test_a_key_has_at_most_255_bytes(url):
    for key, create, read in (("界" * 85, 201, 200), ("界" * 85 + "x", 422, 400)):
        body = {"content": "text", "idempotency_key": key}
        assert call("POST", f"{url}/documents", body).status == create
        assert call("GET", by_key(url, key)).status == read


def test_invalid_utf8_key_is_rejected_instead_of_replaced(url, key):
    call("POST", f"{url}/documents", {"content": "text", "idempotency_key": f"{key}\ufffd"})
    for encoded in ("%FF", "%C3", "%ED%A0%80"):
        assert call("DELETE", by_key(url, key) + encoded).json["code"] == "invalid-query"
    assert call("GET", by_key(url, f"{key}\ufffd")).status == 200


def test_key_in_body_is_equivalent_to_key_in_header(url, key):
    header, body = {"Idempotency-Key": key}, {"content": "text", "idempotency_key": key}
    first = call("POST", f"{url}/documents", body | {"idempotency_key": None}, header)
    assert call("POST", f"{url}/documents", body).json == first.json
    assert call("POST", f"{url}/documents", body, header).json == first.json
    conflict = call("POST", f"{url}/documents", body, {"Idempotency-Key": "another"})
    assert conflict.json["code"] == "invalid-header"
    non_ascii = call("POST", f"{url}/documents", {"content": "text"}, {"Idempotency-Key": "café"})
    assert (non_ascii.status, "idempotency_key" in non_ascii.json["detail"]) == (400, True)


# Over time


class Testing:
    """The test server, with the default lifecycle. ``advance`` moves its clock."""

    __test__ = False
    retention_s = 30 * DAY_S

    def __init__(self, url):
        self.url = url
        self._skipped_s = 0

    def now_s(self):
        return time.time() + self._skipped_s

    def wait_until(self, condition):
        for step_s in (0, 1, 60, HOUR_S, *[DAY_S] * 31):
            self.url.advance(step_s)
            self._skipped_s += step_s
            if condition():
                return
        pytest.fail("not within 31 days")


class Real:
    """A cluster with a short lifecycle."""

    retention_s = RETENTION_S
    now_s = staticmethod(time.time)
    wait_until = staticmethod(wait_until)

    def __init__(self, url):
        self.url = url


@pytest.fixture(params=BACKENDS)
def timed(request, make_cluster):
    if request.param == "cluster":
        cluster = make_cluster(config=QUICK + SHORT_LIFECYCLE)
        cluster.up()
        yield Real(cluster.http_url("a1"))
    else:
        with stele.testing.server() as served:
            yield Testing(served)


def test_key_is_reusable_after_expiry_or_tombstone_purge(timed):
    """Each key goes from 200 to 410 to 404, and never early. A slow machine may miss a state."""

    def create(key, content, **fields):
        body = {"content": content, **fields}
        # At this level the owners also vote on the key, and must forget their votes later.
        return call("POST", f"{timed.url}/documents?w=all", body, {"Idempotency-Key": key})

    assert [create(key, "first").status for key in ("lasting", "deleted")] == [201, 201]
    expiring = create("expiring", "first", ttl_seconds=3).json
    expires_s = datetime.fromisoformat(expiring["delete_at"]).timestamp()
    retained_until_s = timed.now_s() + timed.retention_s - 0.001
    for key in ("deleted", "never created"):
        assert call("DELETE", by_key(timed.url, key) + "&w=all").status == 204
    seen = {"expiring": [], "deleted": [], "never created": []}

    def all_are_purged():
        for key, statuses in seen.items():
            before_s = timed.now_s()
            status = call("GET", by_key(timed.url, key) + "&r=all").status
            if status in (503, 504):
                return False
            statuses.append(status)
            if key == "expiring":
                assert before_s <= expires_s if status == 200 else timed.now_s() >= expires_s
            else:
                assert status == 410 or (status == 404 and timed.now_s() >= retained_until_s)
        return all(statuses[-1] == 404 for statuses in seen.values())

    timed.wait_until(all_are_purged)
    for key, statuses in seen.items():
        assert statuses == sorted(statuses, key=[200, 410, 404].index), key
        again = create(key, "second")
        assert (again.status, again.headers.get("Idempotency-Replayed")) == (201, None)
        assert call("GET", by_key(timed.url, key)).json["content"] == "second"
    assert call("GET", by_key(timed.url, "lasting")).json["content"] == "first"


@pytest.mark.cluster
def test_commands_accept_utf8_keys_and_print_no_control_characters(cluster):
    key = "世界\x1b[2J"
    cluster.stele("put", "--key", key, content=b"text")
    assert cluster.stele("get", "--key", key).stdout == "text"
    assert cluster.stele("rm", "--key", key).stderr.startswith("世界\\x1b[2J deleted")


def test_erasing_a_subject_erases_its_earlier_documents_and_no_others(url, client, key):
    with pytest.raises(stele.NotFound):
        client.erase_subject(key, record_missing=False)
    everywhere = stele.How("all")
    live, keyed, deleted, other = (
        client.create("text", key=name, subjects=subjects, how=everywhere)
        for name, subjects in ((None, [key]), (key, ["x", key]), (None, [key]), (None, ["x"]))
    )
    client.delete(deleted.id, how=everywhere)
    for subject, status in ((key, 201), (key, 200), ("x", 409)):
        put = call("PUT", f"{url}/objects/o{key}", "text", {"Stele-Subject": subject})
        assert put.status == status

    erasure = client.erase_subject(key)
    assert (erasure.documents, erasure.unreadable, erasure.nodes_pending_drop) == (4, True, 0)
    assert client.erase_subject(key).id != client.get_erasure(erasure.id).id == erasure.id
    for gone in (live, keyed, deleted):
        with pytest.raises(stele.Deleted):
            client.get(gone.id)
    assert call("GET", f"{url}/objects/o{key}").status == 404
    with pytest.raises(stele.Deleted):
        client.create("text", key=key, subjects=["x", key])
    later = client.create("text", subjects=[key], how=everywhere)
    assert [client.get(kept.id).content for kept in (other, later)] == ["text"] * 2
    with pytest.raises(stele.NoSuchErasure):
        client.get_erasure("0" * 32)
