"""Every client returns a person's documents, and can erase a person who has none."""

import subprocess

import pytest

from scripts.corebuild.options import ROOT
from tests.clients import proxy as faults
from tests.clients.drivers import failure

pytestmark = pytest.mark.xdist_group("client conformance")

RETURNED_VALUES = """
import assert from "node:assert/strict";
import { Stele } from "./deploy/javascript/stele.mjs";

const client = new Stele(process.argv[1]);
const key = "..";
const sources = [
  (stored) => stored,
  () => client.get({ key }),
  async () => (await client.getSubjectDocuments("returned")).documents[0],
  async () => (await client.bulk([{ op: "get", key }]))[0].document,
];
const endings = [
  (value) => client.take(value),
  (value) => client.delete(value, { ifMatch: value.checksum, generation: value.generation }),
];
for (const source of sources) {
  for (const end of endings) {
    const stored = await client.put(Uint8Array.of(255), { key, subjects: ["returned"] });
    const value = await source(stored);
    const { data, attributes, mediaType } = await client.get(value);
    await client.get(await client.create(data, { attributes, mediaType }));
    await end(value);
    await assert.rejects(client.get(value), { code: "deleted" });
  }
}
"""


def test_fetches_all_pages_and_repeats_a_lost_one(client, proxy, name):
    keys = [f"{name} {number}" for number in range(150)]
    client.create_many([{"content": b"\xff", "key": key, "subjects": [name]} for key in keys])
    proxy.script.extend([faults.Request.forward, faults.hang_up])
    found = client.get_subject_documents(name)
    assert sorted(document["key"] for document in found["documents"]) == sorted(keys)
    assert (found["complete"], found["unsearched_partitions"], found["cursor"]) == (True, 0, None)


def test_limit_returns_one_page(client, name):
    for content in "abc":
        client.create(content, subjects=[name])
    first = client.get_subject_documents(name, limit=2)
    rest = client.get_subject_documents(name, cursor=first["cursor"])
    assert (len(first["documents"]), first["complete"], rest["complete"]) == (2, False, True)
    documents = first["documents"] + rest["documents"]
    assert sorted(document["content"] for document in documents) == [*"abc"]


@pytest.mark.parametrize(
    ("subject", "options", "code"),
    [
        (42, {}, "argument"),
        ("ann", {"limit": "1"}, "argument"),
        ("ann", {"cursor": 1}, "argument"),
        ("ann", {"limit": 0}, "invalid-document"),
        ("", {}, "invalid-document"),
    ],
)
def test_rejects_invalid_arguments(client, subject, options, code):
    assert failure(client.get_subject_documents(subject, **options))[0] == code


def test_person_without_documents_can_be_erased(client, proxy, name):
    assert client.erase_subject(name, missing_ok=True, record_missing=False) is None
    assert failure(client.erase_subject(name, record_missing=False))[0] == "not-found"
    proxy.script.append(faults.problem("no-such-page"))
    assert failure(client.erase_subject(name, missing_ok=True))[0] == "no-such-page"
    client.create("text", subjects=[name])
    assert client.erase_subject(name, missing_ok=True)["documents"] == 1
    assert client.get_subject_documents(name)["documents"] == []


def test_erasure_of_a_person_without_documents_is_recorded(client, name):
    erasure = client.erase_subject(name, missing_ok=True)
    assert (erasure["documents"], erasure["backed_up"]) == (0, True)
    assert client.get_erasure(erasure["id"])["receipt"] == erasure["receipt"] is not None
    assert client.erase_subject(name, missing_ok=True, record_missing=False) is None


def test_erasure_reports_remaining_documents_and_a_repeat_is_a_new_erasure(client, name):
    client.create("text", subjects=[name])
    first, second = client.erase_subject(name), client.erase_subject(name)
    assert (first["remaining"], second["documents"], second["complete"]) == (0, 0, False)
    assert first["id"] != second["id"]
    client.create("later", subjects=[name])
    assert client.get_erasure(first["id"])["remaining"] == 1


@pytest.mark.needs("node")
def test_javascript_calls_accept_whatever_another_call_has_returned(reusing):
    command = ["node", "--input-type=module", "-e", RETURNED_VALUES, reusing]
    subprocess.run(command, cwd=ROOT, timeout=60, check=True)
