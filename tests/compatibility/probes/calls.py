"""Probes of the three clients: each call, with and without a lost response."""

import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from tests.clients.proxy import Proxy, Request, hang_up, response
from tests.compatibility.probes.outcomes import PATIENCE_S, has_failed, shape

PLAIN, LOSSY = NETWORKS = "plain", "one lost response"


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
    "get of bytes": Call(
        "c.create(bytes([255]), media_type='a/b', ttl_seconds=600) => c.get(p.id)",
        "c.create(new Uint8Array([255]), {mediaType: 'a/b', ttlSeconds: 600}) => c.get(p)",
    ),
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
    "secrets.status": Call(
        f"{_SECRET.python} => c.secrets.status(p.handle)",
        f"{_SECRET.javascript} => c.secrets.status(p.handle)",
    ),
    "documents of a subject": Call(
        "c.create(T, subjects=[K]) => c.get_subject_documents(K)",
        "c.create(T, {subjects: [K]}) => c.getSubjectDocuments(K)",
    ),
    _ERASURE: Call(
        "c.create(T, subjects=[K]) => c.erase_subject(K)",
        "c.create(T, {subjects: [K]}) => c.eraseSubject(K)",
    ),
}
_HERE = Path(__file__).parent


def record(tree, port):
    def python(client, prelude=""):
        code = f"{prelude}\nfrom {__package__}.caller import main; main({client!r})"
        return [sys.executable, "-P", "-c", code], "python"

    module = (tree / "deploy/javascript/stele.mjs").as_uri()
    runtimes = {
        "Client": (*python("Client"), NETWORKS),
        "AsyncClient": (*python("AsyncClient"), NETWORKS),
        "JavaScript": (["node", _HERE / "caller.mjs", module], "javascript", NETWORKS),
        "gevent": (*python("Client", "from gevent import monkey; monkey.patch_all()"), [PLAIN]),
    }
    with ThreadPoolExecutor(len(runtimes)) as pool:
        futures = {name: pool.submit(_run, *runtime, port) for name, runtime in runtimes.items()}
        for name, future in futures.items():
            for (call, network), outcome in future.result().items():
                yield f"{call} with {name}, {network}", _without_timing(call, network, outcome)


def _without_timing(call, network, outcome):
    """Return the part of an outcome that does not depend on the machine's speed."""
    if has_failed(outcome):
        return outcome
    if call == _ERASURE:
        outcome["result"] |= dict.fromkeys(outcome["result"].keys() & _PROGRESS_OF_ERASURE)
    if (call, network) == ("create", LOSSY):
        # A retry reports this, but a hedge that a busy machine has caused does not.
        outcome["result"]["replayed"] = None
    return shape(outcome)


class _Network:
    """A proxy's behaviour. A lossy one drops the response to the first call after ``GET /arm``."""

    def __init__(self, name):
        self._name, self._earlier_requests = name, set()
        #: Whoever acquires this loses its response.
        self._losses = threading.Semaphore(0)

    def __call__(self, request: Request):
        if request.target == "/arm":
            if self._name == LOSSY:
                self._losses.release()
            return response(204)
        # The losing hedge of an earlier request can arrive at any time.
        headers = frozenset(
            header
            for header in request.headers.items()
            if not header[0].startswith(("stele-", "request-attempt"))
        )
        identity = request.method, request.target, headers, request.body
        is_call = identity not in self._earlier_requests and request.target != "/probe"
        self._earlier_requests.add(identity)
        is_lost = is_call and self._losses.acquire(blocking=False)
        return hang_up(request) if is_lost else request.forward()


def _run(command, language, networks, port):
    """Make all calls in one process, each through a proxy of its own."""
    cases, plans = [(call, network) for network in networks for call in CALLS], []
    with ExitStack() as stack:
        for call, network in cases:
            proxy = stack.enter_context(closing(Proxy(f"http://127.0.0.1:{port}")))
            proxy.otherwise = _Network(network)
            plans.append({"url": proxy.url, "steps": getattr(CALLS[call], language).split(" => ")})
        given = json.dumps(plans).encode()
        output = subprocess.check_output(command, input=given, timeout=5 * PATIENCE_S)
    return dict(zip(cases, json.loads(output), strict=True))
