"""Types and parsers for the identity in a certificate: its subject and its host names.

``kvnode.security.authority`` issues the certificates.
"""

import ipaddress
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final, Literal, NamedTuple

import msgspec

#: The kinds of certificate subjects. A service is a standalone document service without a disk.
SubjectKind = Literal["node", "service", "operator"]
#: A DNS name in every node's certificate, for load balancers that cannot verify the URI.
SHARED_NODE_DNS_NAME: Final = "node.stele.internal"
#: The listen address of a node that is configured with a host name instead of an IP address. The
#: name may also resolve to IPv6, so such a node listens on all IPv4 and IPv6 addresses.
ANY_IPV4: Final = "0.0.0.0"  # noqa: S104 (such nodes authenticate every peer)
#: Certificates are backdated by this much, to tolerate clock skew.
CERTIFICATE_BACKDATING_S: Final = 86_400
#: The organisational unit in a CA's name is this prefix and its generation, unless that is 0.
GENERATION_UNIT_PREFIX: Final = "generation "
#: Starts the operator name with which ``stele rotate`` proves that it has the CA key. No operator
#: file can have such a name (``is_valid_name``).
CA_KEY_HOLDER_PREFIX: Final = "_rotate-"
#: The name in ``operator.stele``.
DEFAULT_OPERATOR_NAME: Final = "operator"
_SUBJECT_URI_SCHEME: Final = "stele"
_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}")
#: The advice in an error message about a name that fails ``is_valid_name``.
VALID_NAME_HELP_TEXT: Final = "use 1 to 64 letters, digits or ._@-, starting with a letter or digit"
#: Apple's browsers reject certificates that are valid for more than 825 days.
CERTIFICATE_VALIDITY_DAYS: Final = 820


class RedactedRepr:
    """A mixin that keeps secrets out of ``repr``, in case the value is logged."""

    __slots__ = ()

    def __repr__(self) -> str:
        return f"{type(self).__name__}(...)"


class TlsCredentials(RedactedRepr, msgspec.Struct, frozen=True):
    """A certificate and its private key, both as PEM, with the subject's kind and name."""

    kind: SubjectKind
    name: str
    certificate: str
    key: str
    #: The node's listen address, if it differs from its advertised address.
    listen: str = ""


class CertificateSubject(NamedTuple):
    """The identity that a certificate asserts, as in ``stele://CLUSTER_ID/KIND/NAME``."""

    kind: str
    cluster_id: str
    name: str


def subject_uri(subject: CertificateSubject) -> str:
    return f"{_SUBJECT_URI_SCHEME}://{subject.cluster_id}/{subject.kind}/{subject.name}"


def is_valid_name(text: str) -> bool:
    """Return whether a text is a valid name for a token, a tenant or an operator."""
    return _NAME_PATTERN.fullmatch(text) is not None


def operator_revocation_key(name: str) -> str:
    """Return the name under which an operator is stored in the revocation list.

    The name has a prefix, so that it cannot collide with a token's name.
    """
    return f"operator:{name}"


def parse_subject(uri: str) -> CertificateSubject | None:
    scheme, _, rest = uri.partition("://")
    parts = rest.split("/")
    if scheme != _SUBJECT_URI_SCHEME or len(parts) != 3:
        return None
    cluster_id, kind, name = parts
    return CertificateSubject(kind, cluster_id, name)


def peer_subject(peer: Mapping[str, Any] | None) -> CertificateSubject | None:
    """Return a peer's identity, given the verified certificate from ``getpeercert``.

    Returns None if there is no certificate, or if it has no ``stele://`` URI.
    """
    names = (peer or {}).get("subjectAltName", ())
    return next(
        (subject for kind, text in names if kind == "URI" and (subject := parse_subject(text))),
        None,
    )


def peer_generation(peer: Mapping[str, Any] | None) -> int:
    """Return the generation of the CA that issued a certificate from ``getpeercert``."""
    return parse_generation(
        text
        for part in (peer or {}).get("issuer", ())
        for kind, text in part
        if kind == "organizationalUnitName"
    )


def parse_generation(units: Iterable[str]) -> int:
    """Return a CA's generation (``kvnode.security.trust``), given its organisational units."""
    matches = (re.fullmatch(f"{GENERATION_UNIT_PREFIX}([0-9]{{1,7}})", unit) for unit in units)
    return next((int(match[1]) for match in matches if match), 0)


class HostIdentity(NamedTuple):
    """The host names and the issue time in a node's certificate.

    A node that is replaced on another host gets a new certificate. If the former host comes back,
    its certificate is still valid. Only the host names and the issue time distinguish the two
    hosts.
    """

    #: The host names and addresses. The host from the cluster file comes first.
    hosts: tuple[str, ...]
    #: When the certificate was issued, as Unix time.
    issued_at_s: float

    def has_host(self, host: str) -> bool:
        return normalize_host(host) in map(normalize_host, self.hosts)


def normalize_host(host: str) -> str:
    try:
        return ipaddress.ip_address(host).compressed
    except ValueError:
        return host.lower()
