"""The chart's scripts accept the certificates of older CAs, which Stele does not control."""

import ssl
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from deploy.helm.stele_chart import kube, smoke

ADDRESS = "127.0.0.1"


def old_server(directory):
    """Write ca.crt without key identifiers, as older EKS clusters have it. Returns its server."""
    directory.mkdir(exist_ok=True)
    ca_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    now = datetime.now(UTC)

    def certificate(name, owner, extension):
        return (
            x509.CertificateBuilder()
            .subject_name(x509.Name.from_rfc4514_string(f"CN={name}"))
            .issuer_name(x509.Name.from_rfc4514_string("CN=kubernetes"))
            .public_key(owner.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - timedelta(days=1))
            .not_valid_after(now + timedelta(days=1))
            .add_extension(extension, critical=True)
            .sign(ca_key, hashes.SHA256())
            .public_bytes(serialization.Encoding.PEM)
        )

    ca = certificate("kubernetes", ca_key, x509.BasicConstraints(ca=True, path_length=None))
    own = certificate(
        "server", key, x509.SubjectAlternativeName([x509.IPAddress(ip_address(ADDRESS))])
    )
    secret = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    for name, content in {"ca.crt": ca, "tls.crt": own + ca, "tls.key": secret}.items():
        (directory / name).write_bytes(content)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(directory / "tls.crt", directory / "tls.key")
    return server


def handshake(client, server, host=ADDRESS):
    """Run a TLS handshake in memory, until the client has verified the server."""
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialing = client.wrap_bio(to_client, to_server, server_hostname=host)
    accepting = server.wrap_bio(to_server, to_client, server_side=True)
    for side in (dialing, accepting):
        with pytest.raises(ssl.SSLWantReadError):
            side.do_handshake()
    dialing.do_handshake()


def test_kubernetes_client_accepts_an_old_ca_and_still_verifies_the_server(tmp_path, monkeypatch):
    server = old_server(tmp_path)
    monkeypatch.setattr(kube, "_ACCOUNT", tmp_path)
    client = kube.Kubernetes("prod")._tls
    handshake(client, server)
    for impostor, host in ((old_server(tmp_path / "other"), ADDRESS), (server, "127.0.0.2")):
        with pytest.raises(ssl.SSLCertVerificationError):
            handshake(client, impostor, host)


def test_helm_test_accepts_only_the_users_certificate_even_from_an_old_ca(tmp_path):
    server = old_server(tmp_path)
    release = SimpleNamespace(settings={"tls": {"certificate": tmp_path / "tls.crt"}})
    client = smoke._context("", release)
    handshake(client, server)
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(client, old_server(tmp_path / "other"))
