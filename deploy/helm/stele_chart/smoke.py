"""`helm test`: creates, reads and deletes a document through the release's Service."""

import json
import os
import signal
import ssl
import sys
import time
import tomllib
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any, Final

from .admin import Admin
from .errors import Transient
from .release import Release

_PORT: Final = 8000
#: The test retries for this long, because `kubectl apply` starts it before the cluster is ready.
_TIMEOUT_S: Final = 600
_RETRY_S: Final = 5
_CONTENT: Final = "helm test"
#: The name of the test's token and tenant.
_NAME: Final = "helm-test"


def _context(authority: str, release: Release) -> ssl.SSLContext:
    if "tls" not in release.settings:
        return ssl.create_default_context(cadata=authority)
    # The user's certificate need not name the Service, so the test pins that certificate.
    context = ssl.create_default_context(cafile=release.settings["tls"]["certificate"])
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    # Its issuer may omit extensions that Python 3.13 requires, but other clients do not.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.check_hostname = False
    return context


def _check(release: Release) -> None:
    operator = tomllib.loads(Path(os.environ["STELE_CLUSTER"]).read_text(encoding="utf-8"))
    grant = {"name": _NAME, "tenant": _NAME, "allow": ["create", "read", "delete"], "days": 0.01}
    admin = Admin(operator, {0: release.host(0)})
    token = admin.request(0, "POST", "tokens", grant)["token"]
    try:
        _use_document(release, token, operator["trust"]["authority"])
    finally:
        # `stele doctor` would warn that a token in use expires, and a rotation would wait for it.
        admin.request(0, "DELETE", f"tokens/{_NAME}")


def _use_document(release: Release, token: str, authority: str) -> None:
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    context = _context(authority, release)
    connection = HTTPSConnection(release.name, _PORT, timeout=10, context=context)

    def request(method: str, path: str, body: object = None) -> Any:  # noqa: ANN401
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        text = response.read().decode()
        print(method, path, response.status)
        if response.status >= 300:
            raise Transient(text)
        return json.loads(text or "null")

    try:
        created = request("POST", "/documents", {"content": _CONTENT, "ttl_seconds": 3600})
        path = f"/documents/{created['id']}"
        if request("GET", path)["content"] != _CONTENT:
            raise SystemExit(
                "The test failed: the document's content differs from what was written."
            )
        request("DELETE", path)
    finally:
        connection.close()


def main() -> None:
    # As process 1 of its container, Python would otherwise ignore SIGTERM.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    release, deadline_s = Release.from_environment(), time.monotonic() + _TIMEOUT_S
    while True:
        try:
            _check(release)
        except (Transient, OSError, HTTPException) as error:
            if time.monotonic() > deadline_s:
                raise SystemExit(f"The test failed: {error}") from error
            print(f"Retrying: {error}")
            time.sleep(_RETRY_S)
        else:
            return


if __name__ == "__main__":
    main()
