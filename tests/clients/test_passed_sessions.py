"""A session's token goes from one web request to the next, in both clients."""

import json
import subprocess
from base64 import b64decode
from uuid import UUID

import pytest
import stele
import stele.testing

from docservice.client.session import PASSED_CHARS_MAX
from tests.clients.drivers import PATIENCE_S, needs_node
from tests.support.project import ROOT

#: How many documents each web request creates, one after the other.
REQUESTS = [1] * 40 + [5, 3, 1, 8]
_JAVASCRIPT = """
const [module, url, cookie, requests] = process.argv.slice(1);
const store = new (await import(module)).Stele(url), results = [];
let token = JSON.parse(cookie);
for (const count of JSON.parse(requests)) {
  const session = store.session(token), ids = [];
  while (ids.length < count) ids.push((await session.create("text")).id);
  results.push([ids, (token = session.token)]);
}
console.log(JSON.stringify(results));
"""


def with_python(url, token):
    with stele.Client(url, deadline_s=PATIENCE_S) as store:
        for count in REQUESTS:
            with store.session(token) as session:
                ids = [store.create("text").id for _ in range(count)]
            yield ids, (token := session.token)


def with_javascript(url, token):
    module = (ROOT / "deploy/javascript/stele.mjs").as_uri()
    command = ["node", "--input-type=module", "-e", _JAVASCRIPT, module, url]
    return json.loads(subprocess.check_output([*command, *map(json.dumps, (token, REQUESTS))]))


@pytest.mark.parametrize("cookie", [None, "AAAA", "caf\xe9\n", "x" * 5000], ids=range(4))
@pytest.mark.parametrize("serve", [with_python, pytest.param(with_javascript, marks=needs_node)])
def test_token_always_covers_the_documents_of_the_latest_request(serve, cookie):
    with stele.testing.server() as url:
        for ids, token in serve(str(url), cookie):
            covered = b"".join(map(b64decode, token.split(",")))
            assert [each for each in ids if UUID(each).bytes not in covered] == []
            assert len(token) <= PASSED_CHARS_MAX
