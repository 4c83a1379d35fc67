"""The lines of the access log."""

import json

from hypothesis import example, given
from hypothesis import strategies as st

from kvnode.access_log import Access, Actor, Trail
from kvnode.model.access_hashes import AccessHasher
from tests.support.access_logs import HASHER, MemoryLog, hash_of_key, hash_of_subject
from tests.support.http import CLUSTER_ID, SECRET

#: Old logs can be searched only as long as these stay the same.
PINNED = ("cd4265a8", "1aaab5a37f987354a59c163a", "a4fa59c88be6a61d074decc1")
names = st.text(st.characters(), min_size=1, max_size=128)


def write(name, client, tenant):
    memory, subjects = MemoryLog(), tuple(bytes([at]) * 16 for at in range(16))
    trail = Trail("read", tenant, [Access(subjects=subjects)])
    memory.log.write(Actor("http", client, name), trail, "ok")
    return memory.text


@given(names, names, names)
@example('","op":"none"}\n{"event":"access",', "\\", "\r\u2028\x85\0")
def test_names_stay_inside_their_fields(name, client, tenant):
    [text] = write(name, client, tenant).decode("ascii").splitlines()
    line = json.loads(text)
    assert (line["token"], line["client"], line["tenant"]) == (name, client, tenant)
    assert line["op"] == "read"
    assert text.count('{"event":"access",') == 1


def test_the_longest_line_fits_in_an_atomic_write():
    assert len(write("\U0001f600" * 9000, "f" * 9000, "\U0001f600" * 9000)) <= 4096


def test_hashes_never_change_and_depend_on_the_secret_and_the_tenant():
    assert (HASHER.key_id, hash_of_key("k", "shop"), hash_of_subject("ann")) == PINNED
    other, stored = AccessHasher(SECRET[::-1], CLUSTER_ID), HASHER.stored_hash_of_subject("", "ann")
    assert other.hash_subject(stored) != HASHER.hash_subject(stored)
    assert other.hash_document("", bytes(16)) != HASHER.hash_document("", bytes(16))
    assert HASHER.hash_document("shop", bytes(16)) != HASHER.hash_document("", bytes(16))
