"""Reads the addresses and dates of a peer's certificate, as ``getpeercert`` returns it."""

from collections.abc import Iterable, Mapping
from ssl import cert_time_to_seconds
from typing import Any

from kvnode.security.identity import CERTIFICATE_BACKDATING_S, HostIdentity, normalize_host


def peer_host_identity(peer: Mapping[str, Any] | None) -> HostIdentity | None:
    """Return a peer's addresses and issue time, given its certificate from ``getpeercert``.

    Returns None if there is no certificate, or if it names no host.
    """
    if peer is None:
        return None
    names: Iterable[tuple[str, str]] = peer.get("subjectAltName", ())
    hosts = tuple(normalize_host(text) for kind, text in names if kind in ("DNS", "IP Address"))
    return HostIdentity(hosts, peer_certificate_issued_at_s(peer)) if hosts else None


def peer_certificate_issued_at_s(peer: Mapping[str, Any]) -> int:
    """Return when a peer's certificate was issued, as Unix time."""
    return cert_time_to_seconds(peer["notBefore"]) + CERTIFICATE_BACKDATING_S


def peer_certificate_expires_at_s(peer: Mapping[str, Any]) -> int:
    """Return when a peer's certificate expires, as Unix time."""
    return cert_time_to_seconds(peer["notAfter"])
