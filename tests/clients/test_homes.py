"""Every client can name a document's home."""

import pytest
import stele

from tests.clients.drivers import failure

pytestmark = pytest.mark.xdist_group("client conformance")


def test_every_way_to_create_keeps_the_home(client, name):
    home, typed = {"home": "eu-1"}, {"home": "eu-1", "media_type": "text/plain"}
    client.create("text", key=f"{name}/create", **typed)
    client.create("text", key=f"{name}/attributes", attributes=home)
    client.put("text", key=f"{name}/put", **home)
    client.put("text", key=f"{name}/typed put", create_only=True, **typed)
    client.create_many([{"content": "text", "key": f"{name}/bulk", "attributes": home}])
    for way in ("create", "attributes", "put", "typed put", "bulk"):
        assert client.take({"key": f"{name}/{way}"})["attributes"]["home"] == "eu-1", way
    assert "home" not in client.get({"id": client.create("text")["id"]}).get("attributes", {})


def test_python_documents_have_the_home_as_a_field(reusing, name):
    with stele.Client(reusing) as store:
        store.create_many([stele.NewDocument("text", key=name, home="eu-1")])
        assert store.take(key=name).home == "eu-1"
        assert store.get(store.create("text").id).home is None


def test_repeat_with_another_home_is_a_conflict(client, name):
    client.put("text", key=name, home="a")
    assert client.put("text", key=name, home="a")["replayed"]
    conflict = client.put("text", key=name, home="b")
    assert failure(conflict) == ("object-conflict", "not_applied")
    assert "another home" in conflict.message
    assert failure(client.create("text", key=name, home="b")) == ("key-reused", "not_applied")


@pytest.mark.parametrize("home", ["", "A", "a, b", "a\n", "é", "a" * 33], ids=ascii)
def test_invalid_home_is_rejected(client, name, home):
    assert failure(client.create("text", key=name, home=home))[0] == "invalid-document"
    assert failure(client.put("text", key=name, home=home))[0] == "invalid-header"


def test_home_must_be_text_and_agree_with_the_attributes(client, proxy, name):
    assert "differs" in client.create("text", home="a", attributes={"home": "b"}).message
    for send in (client.create, client.put):
        assert failure(send("text", key=name, home=1))[0] == "argument"
    assert proxy.requests == []
