"""The image's health check: exits with code 0 if the container's node is live.

A health check does not get the container's arguments, so it reads the address from the node's file.
It uses ``http.client``, which ignores the proxy variables that Docker passes into containers.
"""

import os
import ssl
import sys
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from kvnode.config.clusterfile import find_node, read_cluster_file
from kvnode.config.nodefile import read_trust_bundle
from kvnode.errors import ConfigError
from kvnode.runtime.paths import is_file
from kvnode.security.identity import ANY_IPV4

#: Below the timeout in the Containerfile, so that the cause is reported.
_TIMEOUT_S: Final = 4.0
_LOOPBACK_BY_WILDCARD: Final = {ANY_IPV4: "127.0.0.1", "::": "::1"}


class Listener(NamedTuple):
    """A node's operations port. The defaults are those of a host of a secure cluster."""

    host: str = "127.0.0.1"
    port: int = 10000
    uses_tls: bool = True


def find_listener(default_directory: Path, processes: Path = Path("/proc")) -> Listener:
    """Return the port of the default directory's node, or else of a running node."""
    if is_file(file := default_directory / "cluster.toml"):
        return _read_listener(file, "")
    for command_line in sorted(processes.glob("[0-9]*/cmdline")):
        words = []
        # The process may have exited.
        with suppress(OSError):
            words = os.fsdecode(command_line.read_bytes()).split("\0")
        after = dict(pairwise(words))
        if after.get("kvnode") == "run" and "--cluster-file" in after:
            return _read_listener(Path(after["--cluster-file"]), after.get("--node", ""))
    return Listener()


def _read_listener(file: Path, name: str) -> Listener:
    settings, bundle = read_cluster_file(file), read_trust_bundle(file)
    listen = {own.name: own.listen for own in bundle.credentials} if bundle else {}
    node = find_node(settings, name or next(iter(listen), settings.node[0].id))
    host = listen.get(node.id) or node.host
    uses_tls = settings.secure or bundle is not None
    return Listener(_LOOPBACK_BY_WILDCARD.get(host, host), node.ops_port, uses_tls)


def probe(listener: Listener) -> str:
    """Return why the node is not live, or "" if it is."""
    host, port, uses_tls = listener
    connection = HTTPConnection(host, port, timeout=_TIMEOUT_S)
    if uses_tls:
        # The request has no credentials, and a restart would not renew an expired certificate.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        connection = HTTPSConnection(host, port, timeout=_TIMEOUT_S, context=context)
    try:
        with closing(connection):
            connection.request("GET", "/livez")
            status = connection.getresponse().status
    except (OSError, HTTPException) as error:
        return f"no node responds on port {port} of {host} ({error}); check the container's log"
    return "" if status == HTTPStatus.OK else f"/livez returns {status}; check the container's log"


def main() -> str:
    """Return why the container is unhealthy, or "" if it is healthy."""
    directory = os.environ.get("STELE_CLUSTER") or "var"
    try:
        return probe(find_listener(Path(directory)))
    except ConfigError as error:
        return str(error)


if __name__ == "__main__":
    sys.exit(main() or 0)
