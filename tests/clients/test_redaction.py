"""What the clients return or raise can be logged without revealing a secret."""

import hashlib
import pprint
import subprocess
import traceback
from contextlib import closing

import pytest
import rich.pretty
import stele
import stele.testing

from docservice.client import wire
from scripts.corebuild.options import ROOT
from tests.clients import proxy as faults
from tests.clients.proxy import Proxy

SECRET, KEY, SUBJECT, MEDIA_TYPE = "correct-horse", "link-Zm9vYmFy", "ann-example", "x/private"
CONTENTS = SECRET.encode(), SECRET.encode() + b"\xff"
PRIVATE = SECRET, KEY, SUBJECT, MEDIA_TYPE, *(hashlib.sha256(c).hexdigest() for c in CONTENTS)
JAVASCRIPT = """
import { Stele } from "./deploy/javascript/stele.mjs";

const [url, content, key, subject, mediaType] = process.argv.slice(1);
const client = new Stele(url);
const purpose = "login", { secrets } = client;
const made = await secrets.create(content, { purpose, ttlSeconds: 60, subjects: [subject] });
const results = [
  made,
  await client.get({ id: made.ticket }).catch((error) => error),
  await secrets.status(made.ticket).catch((error) => error),
  await secrets.take(made.ticket, { purpose }),
  await secrets.take(made.ticket, { purpose }).catch((error) => error),
  await client.put(content, { key, mediaType, subjects: [subject] }),
  await client.create(content),
  await client.bulk([{ op: "create", content }, { op: "get", key }]),
  await client.getSubjectDocuments(subject),
  await client.get({ key }),
  await client.take({ key }),
  await client.take({ key }).catch((error) => error),
];
for (const result of results) console.log("%O", result, JSON.stringify(result).length);
console.dir(results, { depth: null, customInspect: true });
"""


def revealed_by(text):
    return [secret for secret in (*PRIVATE, "stele_t_", "stele_h_") if secret in text]


@pytest.fixture
def url():
    with stele.testing.server(reuse_deleted_keys=True) as started:
        yield started


@pytest.mark.parametrize("content", CONTENTS, ids=["text", "binary"])
@pytest.mark.parametrize("media_type", [None, MEDIA_TYPE])
def test_repr_shows_no_content_checksum_attribute_key_or_subject(url, content, media_type):
    options = {"key": KEY, "subjects": [SUBJECT], "media_type": media_type}
    new = stele.NewDocument(content, **options)
    request = wire.single_request(wire.creating(new), stele.How())
    values = [new, request, wire.Answer(200, {"etag": PRIVATE[-1]}, content)]
    with stele.Client(url) as client:
        for _ in range(2):
            created = client.put(content, **options)
            values += [created, client.get_subject_documents(SUBJECT), client.take(key=KEY)]
    for show in (repr, str, pprint.pformat, rich.pretty.pretty_repr):
        assert revealed_by(show(values)) == []
    assert f"id={created.id!r}, size={len(content)}," in repr(values[-1])


@pytest.mark.parametrize("fault", [faults.garbage, faults.cut_body, faults.cut_headers])
async def test_error_and_its_causes_show_no_key_or_content(url, fault):
    with closing(Proxy(url)) as proxy:
        async with stele.AsyncClient(proxy.url) as client:
            await client.put(SECRET, key=KEY)
            proxy.script.append(fault)
            with pytest.raises(stele.TakeOutcomeUnknown) as raised:
                await client.take(key=KEY, repeatable=False)
    assert revealed_by("".join(traceback.format_exception(raised.value))) == []


@pytest.mark.parametrize("content", CONTENTS, ids=["text", "binary"])
def test_results_errors_and_logs_show_no_ticket_handle_or_content(url, content, caplog):
    caplog.set_level("DEBUG", "stele.client")
    with closing(Proxy(url)) as proxy, stele.Client(proxy.url) as client:
        secrets, options = client.secrets, {"purpose": "login", "ttl_seconds": 60}
        proxy.script.append(faults.cut_body)
        made, lost = (secrets.create(content, **options) for _ in range(2))
        values = [made, secrets.take(made.ticket, purpose="login")]
        proxy.script.append(faults.cut_body)
        for call in (
            lambda: secrets.take(lost.ticket, purpose="login", repeatable=False),
            lambda: secrets.take(made.ticket, purpose="login"),
            lambda: secrets.take(made.ticket + "\ud800", purpose="login"),
            lambda: secrets.take(made.handle, purpose="login"),
            lambda: secrets.take(made, purpose="login"),
            lambda: secrets.status(made.ticket),
            lambda: secrets.withdraw(made.ticket),
            lambda: secrets.create(SECRET + "\ud800", **options),
            lambda: client.take(made.ticket),
        ):
            with pytest.raises((stele.SteleError, TypeError, ValueError)) as raised:
                call()
            values += [raised.value, "".join(traceback.format_exception(raised.value))]
    assert "retrying" in caplog.text
    for show in (repr, pprint.pformat, rich.pretty.pretty_repr):
        assert revealed_by(show([*values, caplog.text])) == []
    assert revealed_by(repr([request.target for request in proxy.requests])) == []


@pytest.mark.slow
@pytest.mark.needs("node")
def test_console_log_shows_no_content_checksum_attribute_or_key(url):
    command = ["node", "--input-type=module", "-e", JAVASCRIPT, url, *PRIVATE[:4]]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=True)
    assert "created_at" in done.stdout
    assert revealed_by(done.stdout) == []
