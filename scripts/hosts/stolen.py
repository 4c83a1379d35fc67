"""Checks what a node file gives access to: ``python -m scripts.hosts.stolen FILE HOST TOKEN_NAME``.

It prints each kind of access that the test cluster's node at HOST grants. A node that cannot be
reached is an error, so that an outage is not mistaken for a rejection.
"""

import socket
import ssl
import sys
import time
from collections.abc import Iterator
from http import HTTPStatus
from pathlib import Path
from typing import Final

from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.nodefile import read_trust_bundle
from kvnode.security.contexts import client_context
from kvnode.security.tokens import Grant, Scope, TokenSigner
from scripts.stage.cluster import call

ALL_ACCESS: Final = ("connection", "documents", "admin")
_TIMEOUT_S: Final = 30.0


def _granted_access(file: Path, host: str, name: str) -> Iterator[str]:
    settings, bundle = read_cluster_file(file), read_trust_bundle(file)
    assert bundle is not None
    node = settings.node[0]
    as_node = client_context(bundle.authority, bundle.credentials[0])
    anonymous = client_context(bundle.authority)
    # A thief does not care whose certificate the node has.
    as_node.verify_mode = anonymous.verify_mode = ssl.CERT_NONE
    with socket.create_connection((host, node.rpc_port), _TIMEOUT_S) as plain:
        try:
            with as_node.wrap_socket(plain) as encrypted:
                # A node greets each peer whose certificate it accepts.
                greeting = encrypted.recv(1)
        except ssl.SSLError, ConnectionError:
            greeting = b""
    if greeting:
        yield "connection"
    now_s = int(time.time())
    grant = Grant(name, "", frozenset(Scope), now_s, now_s + 90 * 86_400)
    token = TokenSigner(bundle.secret_bytes, settings.cluster_id).sign(grant)
    for access, target in (
        ("documents", f"{node.http_port}/objects/absent"),
        ("admin", f"{node.ops_port}/admin/status"),
    ):
        headers = {"Authorization": f"Bearer {token}"}
        response = call("GET", f"https://{host}:{target}", headers=headers, tls=anonymous)
        if response.status != HTTPStatus.UNAUTHORIZED:
            yield access


if __name__ == "__main__":
    print(*_granted_access(Path(sys.argv[1]), sys.argv[2], sys.argv[3]))
