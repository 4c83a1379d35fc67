"""The JavaScript client with wrappers of fetch, copies of its module, and copies of its results."""

import json
import socket
import subprocess
from contextlib import closing

import pytest

from tests.clients import proxy as faults
from tests.clients.drivers import PATIENCE_S, needs_node
from tests.clients.network import full_listener, url_of
from tests.clients.proxy import Proxy
from tests.support.project import ROOT
from tests.support.trusted import credentials

pytestmark = needs_node

PRELUDE = """
import assert from "node:assert/strict";
import { once } from "node:events";
import { inspect } from "node:util";
import { Stele, SteleError } from "./deploy/javascript/stele.mjs";

const urls = process.argv.slice(1), send = fetch;
const patient = { tryTimeoutMs: 30000, deadlineMs: 30000 }, key = crypto.randomUUID();
"""


def command(program, *urls):
    return ["node", "--input-type=module", "-e", PRELUDE + program, *urls]


def run(program, *urls):
    # A connection attempt would keep the process alive.
    subprocess.run(command(f"{program}\nprocess.exit();", *urls), cwd=ROOT, timeout=120, check=True)


def test_exception_that_is_not_the_networks_is_neither_retried_nor_wrapped(proxy):
    program = """
const calls = {
  create: ["a"], put: ["a", { key }], get: [{ key }], getMany: [[{ key }]], head: [{ key }],
  take: [{ key }], delete: [{ key }], getSubjectDocuments: ["ann"], eraseSubject: ["ann"],
  getErasure: ["0".repeat(32)], bulk: [[{ op: "get", key }]],
};
const methods = ["constructor", "session", ...Object.keys(calls)];
assert.deepEqual(methods.sort(), Object.getOwnPropertyNames(Stele.prototype).sort());
const dynamic = Object.assign(new Error("dynamic"), { digest: "DYNAMIC", code: "BAILOUT" });
for (const signal of [dynamic, { $$typeof: Symbol.for("postpone") }, "text", null]) {
  for (const [method, args] of Object.entries(calls)) {
    let count = 0;
    globalThis.fetch = async () => { count++; throw signal; };
    const thrown = await new Stele(urls, patient)[method](...args).then(assert.fail, (e) => [e]);
    assert.deepEqual([method, thrown[0] === signal, count], [method, true, 1]);
  }
}
"""
    run(program, proxy.url, proxy.url)


def test_take_that_has_failed_over_is_not_sent_when_the_first_host_returns(proxy):
    program = """
const client = new Stele(urls, { ...patient, tryTimeoutMs: 100 });
console.log(await client.take({ key }).catch((error) => error.code));
await once(process.stdin.resume(), "end");
"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with (
        full_listener() as listener,
        subprocess.Popen(command(program, url_of(listener), proxy.url), cwd=ROOT, **pipes) as node,
    ):
        assert node.stdout.readline() == b"not-found\n"
        listener.settimeout(PATIENCE_S)
        listener.accept()[0].close()
        with listener.accept()[0] as late:
            late.settimeout(PATIENCE_S)
            assert late.recv(100) == b""
        node.kill()


def test_outcome_is_unknown_if_a_wrapper_of_fetch_ignores_the_abort(proxy):
    program = """
globalThis.fetch = (url, init) => send(url, { ...init, signal: undefined });
const client = new Stele(urls, { ...patient, tryTimeoutMs: 100 });
await assert.rejects(client.take({ key }, { repeatable: false }), { code: "take-outcome-unknown" });
"""
    with full_listener() as listener:
        run(program, url_of(listener), proxy.url)
    assert proxy.requests == []


def test_refused_connection_does_not_hide_that_a_wrapper_has_sent_the_request_before(proxy):
    program = """
globalThis.fetch = (url, init) => send(url, init).catch(() => send(url.replace(...urls), init));
await assert.rejects(new Stele(urls[0], patient).take({ key }), { code: "take-outcome-unknown" });
"""
    proxy.script.append(faults.reset)
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        run(program, proxy.url, url_of(reserved))


@pytest.mark.parametrize(
    ("cause", "outcome"),
    [
        ({"code": "EHOSTUNREACH", "syscall": "connect"}, "not_applied"),
        ({"code": "EHOSTUNREACH", "syscall": "read"}, "unknown"),
        ({"errors": [{"code": "ETIMEDOUT", "syscall": "connect"}] * 2}, "not_applied"),
        ({"code": "CERT_HAS_EXPIRED"}, "not_applied"),
        ({"code": "ERR_SSL_TLSV13_ALERT_CERTIFICATE_REQUIRED"}, "unknown"),
        (None, "unknown"),
    ],
)
def test_error_alone_proves_only_a_failure_to_connect(proxy, cause, outcome):
    program = f"""
const cause = {json.dumps(cause)};
globalThis.fetch = () => Promise.reject(new TypeError("failed", {{ cause }}));
const client = new Stele(urls, {{ deadlineMs: 50 }});
await assert.rejects(client.put("a", {{ key }}), {{ outcome: "{outcome}" }});
"""
    run(program, proxy.url)


def test_runtime_that_reveals_nothing_probes_an_idle_server_and_fails_over(proxy):
    """This is how a browser behaves, whose only error is a TypeError without a cause."""
    program = """
delete process.versions.undici;
globalThis.fetch = (...args) => send(...args).catch(() => { throw new TypeError("failed"); });
const client = new Stele(urls, { ...patient, tryTimeoutMs: 300 });
await client.put("code", { key });
// The clock stops, so that the server does not become idle.
const now = performance.now();
performance.now = () => now;
assert.equal((await client.take({ key })).content, "code");
"""
    with full_listener() as listener, closing(Proxy(proxy.upstream)) as resetting:
        resetting.otherwise = faults.reset
        run(program, url_of(listener), resetting.url, proxy.url)
    assert {request.method for request in resetting.requests} == {"GET"}
    assert [request.method for request in proxy.requests][-3:] == ["GET", "PUT", "POST"]


def test_error_is_an_instance_of_the_class_of_every_copy_of_the_module(proxy):
    program = """
const { default: required } = await import("./deploy/javascript/stele.cjs");
const error = await new required.Stele(urls).get({ id: "invalid" }).catch((error) => error);
assert.notEqual(required.SteleError, SteleError);
class Mine extends SteleError {}
const mine = new Mine(error), values = [error, mine, { ...error }, new Error(), null, "text"];
const among = (kind) => values.map((value) => Number(value instanceof kind)).join("");
const kinds = [SteleError, required.SteleError, Mine];
assert.deepEqual(kinds.map(among), ["110000", "110000", "010000"]);
"""
    run(program, proxy.url)


def test_copies_have_every_field_and_reveal_no_content_that_they_leave_out(proxy):
    program = """
const client = new Stele(urls, patient);
const bytes = new Uint8Array([255, 77]);
const created = await client.create(bytes, { mediaType: "a/b", subjects: [key] });
const document = await client.get(created), [read] = await client.getMany([created]);
const results = [created, document, read, await client.head(created)];
results.push(await client.getSubjectDocuments(key), await client.eraseSubject(key));
for (const result of results) {
  for (const copy of [{ ...result }, structuredClone(result), JSON.parse(JSON.stringify(result))]) {
    assert.deepEqual(copy, result);
  }
}
assert.deepEqual([document.content, document.attributes], ["/00=", { media_type: "a/b" }]);
assert.doesNotMatch(inspect([document, read]), /00=|255/);
const { content, ...metadata } = document;
assert.equal("data" in metadata, false);
"""
    run(program, proxy.url)


def test_get_many_reports_progress_and_stops_after_an_exception(proxy):
    program = """
const client = new Stele(urls, patient), names = Array(450).fill({ key }), counts = [];
await client.getMany(names, { concurrency: 1, progress: (count) => counts.push(count) });
assert.deepEqual(counts, [200, 200, 50]);
await assert.rejects(client.getMany(names, { concurrency: 1, progress: () => null.x }), TypeError);
for (const wrong of [key, { key }, null]) await assert.rejects(client.getMany(wrong), TypeError);
"""
    run(program, proxy.url)
    assert len(proxy.requests) == 3 + 1


def test_server_is_not_blamed_for_an_attempt_that_the_deadline_has_cut_short(proxy):
    program = """
let now = 1000, stalls = true;
performance.now = () => now;
const asked = [], headers = { "Content-Type": "application/problem+json" };
Math.random = () => 0;
globalThis.fetch = async (url, init) => {
  asked.push(urls.findIndex((server) => url.startsWith(server)));
  if (!stalls) return send(url.replace("/first", ""), init);
  if (asked.length === 2) return new Promise(() => setTimeout(() => (now += 5)));
  now += 29995;
  return Response.json({ code: "read-timeout", retryable: true }, { status: 504, headers });
};
const client = new Stele(urls, patient);
await assert.rejects(client.get({ key }), { code: "read-timeout" });
stalls = false;
await assert.rejects(client.get({ key }), { code: "not-found" });
// The first server now fails, and the second must be the next choice.
globalThis.fetch = async (url) => {
  asked.push(urls.findIndex((server) => url.startsWith(server)));
  throw asked.length === 4 ? new TypeError("failed") : "stop";
};
await client.get({ key }).catch(() => {});
assert.deepEqual(asked, [0, 1, 0, 0, 1]);
"""
    run(program, *(f"{proxy.url}{path}" for path in ("/first", "/second", "/third")))


def test_take_over_http2_counts_as_sent(tmp_path):
    program = """
const { createSecureServer } = await import("node:http2");
const pem = (await import("node:fs")).readFileSync(urls[0]);
const server = createSecureServer({ key: pem, cert: pem }, (request) => request.stream.close(2));
await once(server.listen(0, "127.0.0.1"), "listening");
process.env.NODE_TLS_REJECT_UNAUTHORIZED = "0";
const client = new Stele(`https://127.0.0.1:${server.address().port}`, patient);
await assert.rejects(client.take({ key }), { code: "take-outcome-unknown" });
"""
    own = credentials("a1")
    (tmp_path / "server.pem").write_text(own.key + own.certificate)
    run(program, tmp_path / "server.pem")


def test_errors_do_not_repeat_a_credential_in_the_wrong_place():
    program = """
    const part = "Q7ZK4M9XW2PL", hides = (error) => !inspect(error).includes(part);
    for (const prefix of ["stele_t_", "eyJ", "AGE-SECRET-KEY-1"]) {
      const credential = prefix + part.repeat(5);
      await assert.rejects(new Stele(urls).get({ id: credential }), hides);
      assert.throws(() => new Stele(credential), hides);
      assert.throws(() => new Stele(urls, { token: `\u201c${credential}\u201d` }), hides);
    }
    """
    run(program, "http://127.0.0.1:1")


def test_aborted_call_throws_its_reason_with_an_outcome(proxy):
    program = """
const client = new Stele(urls, patient), errorOf = (call) => call.catch((error) => error);
const early = AbortSignal.abort();
assert.equal(await errorOf(client.create("text", { signal: early })), early.reason);
assert.equal(early.reason.outcome, "not_applied");
assert.equal(await errorOf(client.create("text", { signal: AbortSignal.abort("why") })), "why");

const abortingAfter = (count, respond) => {
  const controller = new AbortController();
  globalThis.fetch = async (...request) => {
    const response = await respond(...request);
    if (--count === 0) controller.abort();
    return response;
  };
  return { signal: controller.signal };
};
const sent = abortingAfter(1, send);
assert.equal(await errorOf(client.put("text", { key, ...sent })), sent.signal.reason);
assert.equal(sent.signal.reason.outcome, "unknown");
// A call that has sent nothing must not hide the other one's effect.
assert.equal((await errorOf(client.create("text", sent))).outcome, "unknown");

const waiting = new AbortController(), token = () => new Promise(() => waiting.abort());
const unsent = new Stele(urls, { token }).take({ key }, { signal: waiting.signal });
assert.equal((await errorOf(unsent)).outcome, "not_applied");
"""
    run(program, proxy.url)


def test_http2_connection_is_replaced_if_it_is_dead_but_not_if_it_is_slow(tmp_path):
    program = """
const { createSecureServer } = await import("node:http2"), net = await import("node:net");
const pem = (await import("node:fs")).readFileSync(urls[0]), sockets = [];
process.env.NODE_TLS_REJECT_UNAUTHORIZED = "0";
const server = createSecureServer({ key: pem, cert: pem }, (request, response) => {
  if (request.url.includes("slow")) return;
  response.writeHead(404, { "Content-Type": "application/problem+json" });
  response.end(JSON.stringify({ code: "not-found", title: "", outcome: "not_applied" }));
});
await once(server.listen(0, "127.0.0.1"), "listening");
const firewall = net.createServer((socket) => {
  sockets.push(socket);
  socket.on("error", () => {}).pipe(net.connect(server.address().port, "127.0.0.1")).pipe(socket);
});
await once(firewall.listen(0, "127.0.0.1"), "listening");
const url = `https://127.0.0.1:${firewall.address().port}`;
const works = (options) =>
  assert.rejects(new Stele(url, options).get({ key }), { code: "not-found" });
const [[session]] = await Promise.all([once(server, "session"), works(patient)]);

const slow = new Stele(url, { deadlineMs: 50 }).get({ key: "slow" });
await Promise.all([once(session, "ping"), assert.rejects(slow, { code: "no-response" })]);
await works(patient);
assert.equal(sockets.length, 1);

sockets[0].unpipe();
await works({ deadlineMs: 30000, tryTimeoutMs: 1000 });
assert.ok(sockets.length > 1);
"""
    own = credentials("a1")
    (tmp_path / "server.pem").write_text(own.key + own.certificate)
    run(program, tmp_path / "server.pem")
