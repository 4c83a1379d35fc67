"""While a TLS handshake stalls, Node queues further requests without reporting them."""

import socket
import subprocess

from tests.clients.drivers import needs_node
from tests.clients.network import url_of
from tests.support.project import ROOT
from tests.support.trusted import credentials

pytestmark = needs_node

PRELUDE = """
import assert from "node:assert/strict";
import { once } from "node:events";
import { Stele } from "./deploy/javascript/stele.mjs";

const urls = process.argv.slice(1), send = fetch, key = "key";
const take = () =>
  new Stele(urls[0], { tryTimeoutMs: 100, deadlineMs: 300 }).take({ key }).catch((e) => e.outcome);
"""


def run(program, argument):
    # A connection attempt would keep the process alive.
    code = f"{PRELUDE}{program}process.exit();"
    command = ["node", "--input-type=module", "-e", code, argument]
    subprocess.run(command, cwd=ROOT, timeout=120, check=True)


def run_against_stall(program):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        run(program, url_of(listener, "https"))


def test_takes_behind_a_running_or_an_abandoned_handshake_are_not_applied():
    run_against_stall("""
const outcomes = [...(await Promise.all([take(), take(), take()])), await take()];
assert.deepEqual(outcomes, Array(4).fill("not_applied"));
""")


def test_takes_are_not_applied_behind_the_next_handshake_of_an_abandoned_request():
    """Node gives up a handshake after 10 s, and starts one for the next request in its queue."""
    program = """
const stalled = (await import("node:net")).createServer();
await once(stalled.listen(0, "127.0.0.1"), "listening");
urls[0] = `https://127.0.0.1:${stalled.address().port}`;
let accepted = once(stalled, "connection");
for (let round = 0; round < 3; round++) {
  assert.deepEqual([await take(), await take()], ["not_applied", "not_applied"]);
  const [socket] = await accepted;
  accepted = once(stalled, "connection");
  socket.resetAndDestroy();
  await accepted;
}
"""
    run(program, "")


def test_handshake_proves_nothing_about_another_fetch_function():
    run_against_stall("""
assert.equal(await take(), "not_applied");
globalThis.fetch = (url, { signal }) => once(signal, "abort").then(() => signal.throwIfAborted());
assert.equal(await take(), "unknown");
""")


def test_queued_take_is_unknown_if_a_wrapper_of_fetch_ignores_the_abort():
    run_against_stall("""
globalThis.fetch = (url, init) => send(url, { ...init, signal: undefined });
assert.deepEqual(await Promise.all([take(), take()]), ["unknown", "unknown"]);
""")


def test_queued_takes_are_not_sent_when_the_handshake_ends_after_all(tmp_path):
    program = """
const pem = (await import("node:fs")).readFileSync(urls[0]), received = [], held = [];
const https = await import("node:https");
const server = https.createServer({ key: pem, cert: pem }, (asked, reply) => {
  received.push(asked.url);
  reply.end();
});
let accept = (socket) => held.push(socket);
const gate = (await import("node:net")).createServer({ pauseOnConnect: true }, (s) => accept(s));
await once(gate.listen(0, "127.0.0.1"), "listening");
process.env.NODE_TLS_REJECT_UNAUTHORIZED = "0";
urls[0] = `https://127.0.0.1:${gate.address().port}`;
assert.deepEqual(await Promise.all([take(), take()]), ["not_applied", "not_applied"]);
accept = (socket) => server.emit("connection", socket);
held.forEach(accept);
await fetch(`${urls[0]}/last`);
assert.deepEqual(received, ["/last"]);
"""
    own = credentials("a1")
    (tmp_path / "server.pem").write_text(own.key + own.certificate)
    run(program, tmp_path / "server.pem")
