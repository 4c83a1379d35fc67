"""The example of a key per subject, from docs/reference/erasure.md. Its test needs no cluster."""

import runpy

import pytest
import stele.testing
from cryptography.exceptions import InvalidTag

from tests.support.project import ROOT

EXAMPLE = ROOT / "docs/examples/subject_keys.py"


def test_a_copy_is_unreadable_once_its_subject_is_erased():
    personal_documents, keys = runpy.run_path(str(EXAMPLE))["PersonalDocuments"], {}
    with (
        stele.testing.server() as url,
        stele.testing.server() as copy_url,
        stele.Client(url) as store,
        stele.Client(copy_url) as copy,
    ):
        documents, copied = personal_documents(store, keys), personal_documents(copy, keys)
        for subject, name in (("user:1", "a"), ("user:1", "a"), ("user:2", "b")):
            documents.create(subject, name, b"12 High Street")
            copy.create(store.get(key=name).data, key=name)
        assert b"High" not in copy.get(key="a").data
        assert copied.get("user:1", "a") == b"12 High Street"

        documents.erase("user:1")
        with pytest.raises(stele.Deleted):
            store.get(key="a")
        with pytest.raises(KeyError):
            copied.get("user:1", "a")
        documents.create("user:1", "c", b"after registering again")
        with pytest.raises(InvalidTag):
            copied.get("user:1", "a")
        assert documents.get("user:2", "b") == b"12 High Street"
