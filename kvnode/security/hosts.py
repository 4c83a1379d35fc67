"""Checks the Host header of a listener without authentication, to prevent DNS rebinding.

A web site can make its own name resolve to 127.0.0.1 or to a private address. A visitor's browser
then treats a node as part of that site, and lets the site's scripts send any request and read the
response. Only the Host header, which still has the site's name, reveals the attack.

A secure cluster needs no such check: its certificates do not match the site's name, and the site
has no token.
"""

import re
from collections.abc import Iterable
from typing import Final

from kvnode.topology.settings import ClusterSettings, is_ip_address, is_loopback

#: The value in ``http.allowed_hosts`` that turns the document API's check off.
ANY_HOST: Final = "*"
#: The names by which Docker's and Podman's containers reach their host. The top-level domain is
#: reserved, but other names in it may belong to anyone on a company's network.
_CONTAINER_HOST_NAMES: Final = frozenset({"host.docker.internal", "host.containers.internal"})
#: Splits a Host header into an IPv6 address or another host, and an optional port.
_HOST_HEADER_PATTERN: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9_.-]+))(?::[0-9]{0,5})?")


class AllowedHosts:
    """The hosts that a Host header may name. Loopback names and addresses are always allowed.

    Args:
        names: Further host names or addresses.
        allow_unregistrable: Whether to allow all hosts that no web site can register as its domain:
            IP addresses, names without a dot, such as those of containers, and a container's host.
    """

    def __init__(self, names: Iterable[str] = (), *, allow_unregistrable: bool = False) -> None:
        self._names = frozenset(name.lower().removesuffix(".") for name in names)
        self._allow_unregistrable = allow_unregistrable

    def allows(self, host_header: str) -> bool:
        """Whether a request with this Host header may be served. The port is not compared."""
        if not host_header:
            # Health checks use HTTP/1.0 without a Host header. Browsers always send the header.
            return True
        host = host_without_port(host_header)
        name = host.removesuffix(".")
        # RFC 6761, section 6.3, reserves the subdomains of localhost for loopback.
        if name in self._names or is_loopback(name) or name.endswith(".localhost"):
            return True
        if not (self._allow_unregistrable and host):
            return False
        return "." not in host or name in _CONTAINER_HOST_NAMES or is_ip_address(host)


def host_without_port(host_header: str) -> str:
    """Return the host of a Host header in lower case, or "" if the header is malformed."""
    match = _HOST_HEADER_PATTERN.fullmatch(host_header.lower())
    return (match[1] or match[2]) if match else ""


def document_api_hosts(settings: ClusterSettings) -> AllowedHosts | None:
    """Return the hosts that the document API accepts without authentication; None means any."""
    listed = settings.http.allowed_hosts
    if ANY_HOST in listed:
        return None
    own = (settings.edge.host, *(node.host for node in settings.node))
    return AllowedHosts((*listed, *own), allow_unregistrable=True)


def operations_port_hosts(settings: ClusterSettings, listen_host: str) -> AllowedHosts:
    """Return the hosts that the operations port accepts without authentication.

    Its check cannot be turned off: ANY_HOST matches no Host header here.
    """
    own = (listen_host, *(node.host for node in settings.node))
    names = (*settings.http.allowed_hosts, *own)
    return AllowedHosts(names, allow_unregistrable=settings.insecure)
