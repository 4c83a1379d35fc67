"""A document's home through the Python client and the in-memory server."""

import pytest
import stele.testing


@pytest.fixture(scope="module")
def store():
    with stele.testing.server() as url, stele.Client(url) as client:
        yield client


def test_every_way_to_create_keeps_the_home(store):
    store.create("text", key="create", home="eu-1", media_type="text/plain")
    store.create("text", key="attributes", attributes={"home": "eu-1"})
    store.put("text", key="put", home="eu-1")
    store.put("text", key="typed put", home="eu-1", media_type="text/plain", create_only=True)
    store.create_many([stele.NewDocument("text", key="bulk", home="eu-1")])
    for key in ("create", "attributes", "put", "typed put", "bulk"):
        assert store.take(key=key).home == "eu-1", key
    assert store.get(store.create("text").id).home is None


def test_repeat_with_another_home_is_a_conflict(store):
    store.put("text", key="first", home="a")
    assert store.put("text", key="first", home="a").replayed
    with pytest.raises(stele.ObjectConflict, match="another home"):
        store.put("text", key="first", home="b")
    with pytest.raises(stele.KeyReused):
        store.create("text", key="first", home="b")


@pytest.mark.parametrize("home", ["", "A", "a, b", "a\n", "é", "a" * 33])
def test_invalid_home_is_rejected(store, home):
    with pytest.raises(stele.InvalidDocument):
        store.create("text", key="invalid", home=home)
    with pytest.raises(stele.InvalidHeader):
        store.put("text", key="invalid", home=home)


def test_home_must_agree_with_the_attributes(store):
    with pytest.raises(ValueError, match="'home' argument differs"):
        store.create("text", home="a", attributes={"home": "b"})
