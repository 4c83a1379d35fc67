"""Makes every call of a client meet a failure of the network, on real sockets.

Two failures need a network namespace with loopback only, where no packet can leave the machine.
``observe`` runs this module there.
"""

import json
import socket
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from unittest.mock import patch
from uuid import uuid4

import pytest
import stele
import stele.testing

from docservice.client import retrying
from tests.clients import drivers
from tests.clients import proxy as faults
from tests.clients.drivers import PATIENCE_S, Failure
from tests.clients.proxy import Proxy
from tests.support.project import ROOT
from tests.support.tools import require
from tests.support.trusted import contexts

#: The timeout that a test waits for. It doubles if a busy machine could not even connect in time.
_TIMEOUT_S = 0.15
#: A healthy server that misses the timeout is rightly avoided too. So these are tried in turn.
_TIMEOUTS_S = (_TIMEOUT_S, 1.0, 4.0)
SENT_ONCE = ("put", "take", "erase_subject")
_UNSHARE = ["unshare", "--map-root-user", "--net"]


def is_sent_once(method):
    return method.removeprefix("secrets.") in SENT_ONCE


def new_calls(api):
    """Return the argument and the options of each method, with which it succeeds."""
    subject, erased = uuid4().hex, uuid4().hex
    with stele.Client(api, deadline_s=PATIENCE_S) as client:
        ids = [created.id for created in client.create_many("text" for _ in range(4))]
        for name in (subject, erased):
            client.create("text", subjects=[name])
        erasure = client.erase_subject(erased)
        secret = client.secrets.create("text", purpose="p", ttl_seconds=600)
    return {
        "create": ("text", {}),
        "put": ("text", {"key": uuid4().hex}),
        "get": ({"id": ids[0]}, {}),
        "head": ({"id": ids[0]}, {}),
        "take": ({"id": ids[1]}, {}),
        "delete": ({"id": ids[2]}, {}),
        "create_many": ([{"content": "text"}], {}),
        "get_many": ([ids[0]], {}),
        "delete_many": ([ids[3]], {}),
        "get_subject_documents": (subject, {}),
        "erase_subject": (subject, {}),
        "get_erasure": (erasure.id, {}),
        "secrets.create": ("text", {"purpose": "p", "ttl_seconds": 600}),
        "secrets.take": (secret.ticket, {"purpose": "p"}),
        "secrets.status": (secret.handle, {}),
        "secrets.withdraw": (secret.handle, {}),
    }


def url_of(listener, scheme="http"):
    return f"{scheme}://127.0.0.1:{listener.getsockname()[1]}"


@contextmanager
def full_listener():
    """A listener with a full queue drops connection attempts, as a host without power does."""
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        yield listener


def _failing_server(failure, api, stack):
    """Return the URL of a server with a failure, and the list of the requests that reach it."""
    requests = []
    match failure:
        case "connection refused":
            reserved = stack.enter_context(socket.socket())
            reserved.bind(("127.0.0.1", 0))
            url = url_of(reserved)
        case "no route to the host":
            subprocess.run([require("ip"), "route", "add", "unreachable", "192.0.2.1"], check=True)
            url = "http://192.0.2.1:8101"
        case "unknown host name":
            url = "http://stele.invalid:8101"
        case "no response to the connection":
            url = url_of(stack.enter_context(full_listener()))
        case "stalled TLS handshake":
            url = url_of(stack.enter_context(socket.create_server(("127.0.0.1", 0))), "https")
        case "failed TLS handshake":
            url = api.replace("http:", "https:")
        case _:
            tls = contexts("a1").http_server_context if failure == "untrusted certificate" else None
            proxy = stack.enter_context(closing(Proxy(api, tls=tls)))
            proxy.otherwise = {
                "untrusted certificate": faults.Request.forward,
                "no response to the request": faults.stall,
                "reset after sending": faults.reset,
            }[failure]
            url, requests = proxy.url, proxy.requests
    return url, requests


def _error_in(result):
    first = result[0] if isinstance(result, list) else result
    return first if isinstance(first, Failure) else None


def _observe_here(driver, failure, is_sent):
    with ExitStack() as stack:
        api = stack.enter_context(stele.testing.server())
        stack.enter_context(patch.object(retrying, "SUSPECT_S_MIN", PATIENCE_S))
        healthy = stack.enter_context(closing(Proxy(api)))
        url, received = _failing_server(failure, api, stack)

        def run(method, *urls, timeout_s, has_deadline):
            while True:
                deadline_s = timeout_s if has_deadline else PATIENCE_S
                driver.connect_in_order(*urls, try_timeout_s=timeout_s, deadline_s=deadline_s)
                received.clear()
                healthy.requests.clear()
                [result] = driver.concurrently((method, *new_calls(api)[method]))
                if received or not is_sent or timeout_s > PATIENCE_S:
                    return _error_in(result)
                timeout_s *= 2

        def observe_failover(method, timeout_s):
            # These calls wait for a response until their deadline.
            waits = failure == "no response to the request" and is_sent_once(method)
            error = run(method, url, healthy.url, timeout_s=timeout_s, has_deadline=waits)
            has_failed_over, before = bool(healthy.requests), len(received)
            following = _error_in(driver.concurrently((method, *new_calls(api)[method]))[0])
            return {
                "error": error and [error.code, error.outcome],
                "failed over": has_failed_over,
                # A short deadline may not suffice, even for the healthy server.
                "avoided": len(received) == before and (waits or not following),
            }

        observed = {}
        for method in new_calls(api):
            alone = run(method, url, timeout_s=_TIMEOUT_S, has_deadline=True)
            for timeout_s in _TIMEOUTS_S:
                observed[method] = {"alone": alone.outcome} | observe_failover(method, timeout_s)
                if observed[method]["avoided"]:
                    break
        return observed


def observe(driver, failure, is_sent):
    """Report for each method what happens if the first of two servers fails, or the only one."""
    if failure not in ("no route to the host", "unknown host name"):
        return _observe_here(driver, failure, is_sent)
    require("ip"), require("unshare")
    if subprocess.run([*_UNSHARE, "true"], check=False).returncode:
        pytest.skip("this machine does not allow a network namespace")
    program = [sys.executable, "-m", __name__, type(driver).__name__, failure]
    return json.loads(subprocess.check_output([*_UNSHARE, *program], cwd=ROOT, timeout=600))


if __name__ == "__main__":
    assert not subprocess.check_output([require("ip"), "link", "show", "up"]), "not a new namespace"
    subprocess.run([require("ip"), "link", "set", "lo", "up"], check=True)
    with closing(getattr(drivers, sys.argv[1])()) as started:
        print(json.dumps(_observe_here(started, sys.argv[2], is_sent=False)))
