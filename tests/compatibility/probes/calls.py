"""Probes of the three clients: each call behind each network, and in each runtime."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from tests.compatibility.probes.outcomes import PATIENCE_S, has_failed, shape
from tests.compatibility.probes.proxy import LOSSY, NETWORKS, SLOW_NETWORK, SLOW_RESPONSE, Proxy


class Call(NamedTuple):
    """Each language's code, as "preparation => call".

    ``c`` is a client, ``T`` a text, ``K`` an unused key, and ``p`` the result of the preparation.
    """

    python: str
    javascript: str


_SECRET = Call(
    "c.secrets.create(T, purpose='p', ttl_seconds=600)",
    "c.secrets.create(T, {purpose: 'p', ttlSeconds: 600})",
)
_ERASURE = "erasure of a subject"
#: The values of these fields depend on the machine's speed.
_PROGRESS_OF_ERASURE = {"complete", "unreadable", "remaining"}
CALLS = {
    "create": Call("0 => c.create(T)", "0 => c.create(T)"),
    "create with a key": Call("0 => c.create(T, key=K)", "0 => c.create(T, {key: K})"),
    "put": Call("0 => c.put(T, key=K)", "0 => c.put(T, {key: K})"),
    "get": Call("c.create(T) => c.get(p.id)", "c.create(T) => c.get({id: p.id})"),
    "get of nothing": Call("0 => c.get(key=K)", "0 => c.get({key: K})"),
    "head": Call("c.create(T) => c.head(p.id)", "c.create(T) => c.head({id: p.id})"),
    "take": Call("c.create(T) => c.take(p.id)", "c.create(T) => c.take({id: p.id})"),
    "delete": Call("c.create(T) => c.delete(p.id)", "c.create(T) => c.delete({id: p.id})"),
    "delete by key": Call(
        "c.create(T, key=K) => c.delete(key=K)", "c.create(T, {key: K}) => c.delete({key: K})"
    ),
    "bulk read": Call(
        "c.create(T) => c.get_many([p.id])", "c.create(T) => c.bulk([{op: 'get', id: p.id}])"
    ),
    "secrets.create": Call(*(f"0 => {create}" for create in _SECRET)),
    "secrets.take": Call(
        f"{_SECRET.python} => c.secrets.take(p.ticket, purpose='p')",
        f"{_SECRET.javascript} => c.secrets.take(p.ticket, {{purpose: 'p'}})",
    ),
    "secrets.withdraw": Call(
        f"{_SECRET.python} => c.secrets.withdraw(p.handle)",
        f"{_SECRET.javascript} => c.secrets.withdraw(p.handle)",
    ),
    _ERASURE: Call(
        "c.create(T, subjects=[K]) => c.erase_subject(K)",
        "c.create(T, {subjects: [K]}) => c.eraseSubject(K)",
    ),
}
#: The calls that wait for a response beyond the timeout of an attempt.
_TAKES = ("take", "secrets.take")

#: What a Python program does first, for each way of using gevent.
GEVENT_MODES = {
    "gevent": "monkey.patch_all()",
    "gevent without threads": "monkey.patch_all(thread=False)",
    "gevent with only sockets": "monkey.patch_socket()",
    "gevent without sockets": "monkey.patch_all(socket=False, ssl=False)",
    "gevent without events": "monkey.patch_all(Event=False)",
    "gevent after the import": "import stele; monkey.patch_all()",
}
#: How an application's test or framework replaces ``fetch``, given the ``real`` one.
FETCH_STUBS = {
    "a stub with only headers.get": """async (...request) => {
        const response = await real(...request), { ok, status, headers } = response;
        return { ok, status, headers: { get: (n) => headers.get(n) }, text: () => response.text() };
    }""",
    "a stub with a Map of headers": """async (...request) => {
        const response = await real(...request), { ok, status } = response;
        const capitalised = (name) => name.replace(/\\b\\w|^etag/g, (c) => c.toUpperCase());
        const headers = new Map([...response.headers].map(([n, v]) => [capitalised(n), v]));
        return { ok, status, headers, text: () => response.text() };
    }""",
    "a wrapper that drops the signal": "(url, init) => real(url, { ...init, signal: null })",
    "a wrapper that builds a Request": "(url, init) => real(new Request(url, init))",
}
_HERE = Path(__file__).parent


def record(tree, port):
    def python(client, prelude=""):
        code = f"{prelude}\nfrom {__package__}.caller import main; main({client!r})"
        return [sys.executable, "-P", "-c", code], "python"

    def node(script, stub="real"):
        module = (tree / "deploy/javascript/stele.mjs").as_uri()
        return ["node", _HERE / script, module, stub], "javascript"

    runtimes = {
        "Client": (*python("Client"), NETWORKS),
        "AsyncClient": (*python("AsyncClient"), NETWORKS),
        "JavaScript": (*node("caller.mjs"), NETWORKS),
        "fake timers": (*node("timers.mjs"), ["plain"]),
    }
    for name, patch in GEVENT_MODES.items():
        prelude = f"from gevent import monkey; {patch}"
        runtimes[name] = (*python("Client in turn", prelude), [SLOW_RESPONSE])
    for name, stub in FETCH_STUBS.items():
        runtimes[name] = (*node("caller.mjs", stub), ["plain", SLOW_RESPONSE])
    with ThreadPoolExecutor(len(runtimes)) as pool:
        futures = {name: pool.submit(_run, *runtime, port) for name, runtime in runtimes.items()}
        for name, future in futures.items():
            for (call, network), outcome in future.result().items():
                yield from _split(name, call, network, outcome)


def _split(runtime, call, network, outcome):
    if runtime == "fake timers":
        yield from ((f"{call} under fake timers, {case}", each) for case, each in outcome.items())
        return
    if call == _ERASURE and not has_failed(outcome):
        outcome["result"] |= dict.fromkeys(outcome["result"].keys() & _PROGRESS_OF_ERASURE)
    if (call, network) == ("create", LOSSY) and not has_failed(outcome):
        # A retry reports this, but a hedge that a busy machine has caused does not.
        outcome["result"]["replayed"] = None
    yield f"{call} with {runtime}, {network}", outcome if has_failed(outcome) else shape(outcome)


def _run(command, language, networks, port):
    """Make all calls in one process, each through a proxy of its own."""
    cases = [
        (call, network)
        for network in networks
        for call in (_TAKES if network == SLOW_NETWORK else CALLS)
    ]
    plans = [
        {
            "url": Proxy(network, port).url,
            "steps": getattr(CALLS[call], language).split(" => "),
            "has_default_attempts": network == SLOW_NETWORK,
        }
        for call, network in cases
    ]
    given = json.dumps(plans).encode()
    output = subprocess.check_output(command, input=given, timeout=5 * PATIENCE_S)
    return dict(zip(cases, json.loads(output), strict=True))
