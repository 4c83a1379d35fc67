"""Every result survives Python's ordinary ways of copying a value and passing it on."""

import copy
import dataclasses
import pickle

import pydantic
import pytest
import stele
import stele.testing

from docservice.client.schemas import PydanticSupport

SECRET = "correct-horse"


def through_pydantic(result, mode):
    adapter = pydantic.TypeAdapter(type(result))
    return getattr(adapter, f"validate_{mode}")(getattr(adapter, f"dump_{mode}")(result))


COPIERS = {
    "copy": copy.copy,
    "deepcopy": copy.deepcopy,
    "pickle": lambda result: pickle.loads(pickle.dumps(result)),
    "replace": dataclasses.replace,
    "asdict": lambda result: pydantic.TypeAdapter(type(result)).validate_python(
        dataclasses.asdict(result)
    ),
    "pydantic": lambda result: through_pydantic(result, "python"),
    "pydantic JSON": lambda result: through_pydantic(result, "json"),
}


@pytest.fixture(scope="module")
def results():
    found = []
    with stele.testing.server(reuse_deleted_keys=True) as url, stele.Client(url) as client:
        for key, content in ("text", SECRET), ("binary", SECRET.encode() + b"\xff"):
            for options in {}, {"media_type": "x/y", "ttl_seconds": 600}:
                found.append(client.put(content, key=key, subjects=["ann"], **options))
                page = client.get_subject_documents("ann")
                found += [page, *page.documents, client.head(key=key), client.take(key=key)]
            made = client.secrets.create(
                content, purpose="login", ttl_seconds=600, subjects=["ann"]
            )
            page = client.get_subject_documents("ann")
            found += [made, page, *page.secrets, client.secrets.take(made.ticket, purpose="login")]
        found.append(client.get(client.create(SECRET, media_type="x/y", subjects=["ann"]).id))
        client.delete(found[-1].id)
        page = client.get_subject_documents("ann")
        assert [one.id for one in page.recoverable] == [found[-1].id]
        found += [page, *page.recoverable]
        found.append(client.erase_subject("ann"))
    return found


def subclasses_of(kind):
    return {each for child in kind.__subclasses__() for each in (child, *subclasses_of(child))}


def test_every_type_of_result_is_covered(results):
    exported = [getattr(stele, name) for name in stele.__dict__ if name[0].isupper()]
    kinds = {kind for kind in exported if dataclasses.is_dataclass(kind)}
    assert kinds | subclasses_of(PydanticSupport) == {type(result) for result in results}


@pytest.mark.parametrize("copy_of", COPIERS.values(), ids=COPIERS)
def test_copy_is_equal_and_hides_the_content(results, copy_of):
    for result in results:
        same = copy_of(result)
        assert (type(same), same, repr(same)) == (type(result), result, repr(result))
        assert SECRET not in repr(same)
        if isinstance(result, stele.Document):
            for name in "content", "data", "media_type", "home", "generation":
                value, expected = getattr(same, name), getattr(result, name)
                assert (type(value), value) == (type(expected), expected)
            assert hash(same) == hash(result)


@pytest.mark.parametrize("mode", ["python", "json"])
def test_content_survives_a_pydantic_field_of_the_base_class(results, mode):
    adapter = pydantic.TypeAdapter(stele.Document)
    for result in results:
        if isinstance(result, stele.Document):
            same = getattr(adapter, f"validate_{mode}")(getattr(adapter, f"dump_{mode}")(result))
            assert (same.content, same.created_at) == (result.content, result.created_at)


@pytest.mark.parametrize(
    "change",
    [{"id": 1}, {"content": None}, {"encoding": "hex"}, {"encoding": "base64"}, {"checksum": ...}],
)
def test_pydantic_rejects_invalid_fields(results, change):
    document = next(result for result in results if type(result) is stele.Document)
    given = {k: v for k, v in (dataclasses.asdict(document) | change).items() if v is not ...}
    with pytest.raises(pydantic.ValidationError):
        pydantic.TypeAdapter(stele.Document).validate_python(given)


def test_error_survives_copying():
    with stele.testing.server() as url, stele.Client(url) as client:
        client.delete(client.create(SECRET, key="key").id)
        with pytest.raises(stele.Deleted) as raised:
            client.get(key="key")
    for name in "copy", "deepcopy", "pickle":
        same = COPIERS[name](raised.value)
        assert (type(same), str(same)) == (stele.Deleted, str(raised.value))
        assert (same.problem, same.cause) == (raised.value.problem, raised.value.cause)
