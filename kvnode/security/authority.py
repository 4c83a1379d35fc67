"""The certificate authority of one cluster.

Rules
-----
1. A certificate identifies its subject by a URI: ``stele://CLUSTER/node/a1``. It also lists host
   names and IP addresses, because ordinary HTTPS clients check those. When a node moves to a new
   host, these names also distinguish the old host from the new one (``kvnode.security.identity``).
2. A CA signs for only one cluster, so any certificate from it proves membership.
3. Certificates are valid from a day before they are issued, to tolerate clock skew.

Source: RFC 5280 (certificates); RFC 9525 (which names a client compares); SPIFFE, the X.509-SVID
(an identity as a URI).
"""

import ipaddress
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Final, cast

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvnode.security.identity import (
    CERTIFICATE_BACKDATING_S,
    CERTIFICATE_VALIDITY_DAYS,
    GENERATION_UNIT_PREFIX,
    SHARED_NODE_DNS_NAME,
    CertificateSubject,
    RedactedRepr,
    SubjectKind,
    TlsCredentials,
    parse_generation,
    parse_subject,
    subject_uri,
)

CA_VALIDITY_DAYS: Final = 20 * 365
_LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1")
#: The maximum length of a common name in RFC 5280.
_COMMON_NAME_LENGTH_MAX: Final = 64


class CertificateAuthority(RedactedRepr, msgspec.Struct, frozen=True):
    """A cluster's certificate authority: its certificate and signing key, both as PEM."""

    certificate: str
    key: str

    def issue_credentials(
        self,
        kind: SubjectKind,
        cluster_id: str,
        name: str,
        hosts: Sequence[str] = (),
        *,
        now_s: float,
        days: float = CERTIFICATE_VALIDITY_DAYS,
        listen: str = "",
    ) -> TlsCredentials:
        """Issue a certificate with a new private key."""
        key = ec.generate_private_key(ec.SECP256R1())
        issuer = x509.load_pem_x509_certificate(self.certificate.encode())
        subject = subject_uri(CertificateSubject(kind, cluster_id, name))
        names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(subject)]
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if kind != "operator":
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
            names += map(
                _subject_alternative_name,
                dict.fromkeys((*hosts, *_LOCAL_HOSTS, SHARED_NODE_DNS_NAME)),
            )
        signer = serialization.load_pem_private_key(self.key.encode(), None)
        public = issuer.public_key()
        assert isinstance(public, ec.EllipticCurvePublicKey)
        certificate = (
            _certificate_builder(_x509_name(f"{kind} {name}"), issuer.subject, key, now_s, days)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(public), critical=False
            )
            .sign(cast("ec.EllipticCurvePrivateKey", signer), hashes.SHA256())
        )
        return TlsCredentials(
            kind, name, _certificate_to_pem(certificate), _key_to_pem(key), listen
        )


def new_certificate_authority(
    cluster_id: str, name: str, *, now_s: float, generation: int = 0
) -> CertificateAuthority:
    """Create a CA for a cluster. ``name`` becomes part of the CA's X.509 common name."""
    key = ec.generate_private_key(ec.SECP256R1())
    own = _x509_name(f"{name} {cluster_id[:8]}")
    if generation:
        unit = f"{GENERATION_UNIT_PREFIX}{generation}"
        own = x509.Name([x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, unit), *own])
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=True,
        crl_sign=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    certificate = (
        _certificate_builder(own, own, key, now_s, CA_VALIDITY_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return CertificateAuthority(_certificate_to_pem(certificate), _key_to_pem(key))


def certificate_subject(certificate: str) -> CertificateSubject | None:
    """Return the identity in a PEM certificate, or None if it has no ``stele://`` URI."""
    parsed = x509.load_pem_x509_certificate(certificate.encode())
    try:
        names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return None
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    return next(filter(None, map(parse_subject, uris)), None)


def certificate_hosts(certificate: str) -> set[str]:
    """Return the host names and addresses that are specific to a node's certificate.

    This omits the names in every node's certificate, such as localhost.
    """
    return set(certificate_hosts_in_order(certificate)) - {*_LOCAL_HOSTS, SHARED_NODE_DNS_NAME}


def certificate_hosts_in_order(certificate: str) -> list[str]:
    """Return all host names and addresses in a certificate. A node's own host comes first."""
    parsed = x509.load_pem_x509_certificate(certificate.encode())
    values = (extension.value for extension in parsed.extensions)
    names = next((value for value in values if isinstance(value, x509.SubjectAlternativeName)), ())
    return [str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]


def certificate_generation(certificate: str) -> int:
    """Return the generation of the CA that issued a certificate."""
    issuer = x509.load_pem_x509_certificate(certificate.encode()).issuer
    units = issuer.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)
    return parse_generation(str(unit.value) for unit in units)


def issued_at_s(certificate: str) -> float:
    """Return when a certificate was issued, as Unix time."""
    return valid_from_s(certificate) + CERTIFICATE_BACKDATING_S


def valid_from_s(certificate: str) -> float:
    """Return the start of a certificate's validity, as Unix time."""
    return x509.load_pem_x509_certificate(certificate.encode()).not_valid_before_utc.timestamp()


def expires_at_s(certificate: str) -> float:
    """Return a certificate's expiry as Unix time. Raises ValueError if it cannot be parsed."""
    return x509.load_pem_x509_certificate(certificate.encode()).not_valid_after_utc.timestamp()


def _certificate_builder(
    name: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, now_s: float, days: float
) -> x509.CertificateBuilder:
    now = datetime.fromtimestamp(now_s, UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(seconds=CERTIFICATE_BACKDATING_S))
        .not_valid_after(now + timedelta(days=days))
    )


def _x509_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:_COMMON_NAME_LENGTH_MAX])])


def _subject_alternative_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _certificate_to_pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()


def _key_to_pem(key: ec.EllipticCurvePrivateKey) -> str:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    ).decode()
