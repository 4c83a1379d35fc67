"""The certificates of a secure cluster, their files, and TLS handshakes with them."""

import os
import re
import ssl
import stat
import time

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from msgspec.structs import replace

from cluster.planner import plan_cluster
from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.nodefile import TrustBundle, read_trust_bundle
from kvnode.config.secret import file_permission_problem
from kvnode.config.template import render_cluster_file
from kvnode.config.writing import write_credentials_file
from kvnode.errors import ConfigError
from kvnode.security.authority import (
    CA_VALIDITY_DAYS,
    CERTIFICATE_VALIDITY_DAYS,
    certificate_subject,
    expires_at_s,
    new_certificate_authority,
)
from kvnode.security.contexts import NodeTlsContexts, client_context
from kvnode.security.identity import CertificateSubject, peer_subject
from kvnode.security.peer_certificates import peer_certificate_issued_at_s
from tests.support.trusted import CLUSTER, DAY_S, authority, contexts, credentials

OURS, A1 = authority().certificate, credentials("a1")
SECRET = "ab" * 32
TRUST = TrustBundle(OURS, (A1,), SECRET)


def shake(server, client, host=None):
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ours = client.wrap_bio(to_client, to_server, server_hostname=host)
    theirs = server.wrap_bio(to_server, to_client, server_side=True)
    ends = [ours, theirs]
    for _ in range(8):
        for end in tuple(ends):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
            ends.remove(end)
    assert not ends
    return theirs, ours


def test_issued_certificate_has_the_right_subject_and_expiry_time():
    now_s = 1_900_000_000.0
    signs = new_certificate_authority(CLUSTER, "prod", now_s=now_s)
    node = signs.issue_credentials("node", CLUSTER, "a1", ["10.0.0.1"], now_s=now_s)
    assert certificate_subject(node.certificate) == CertificateSubject("node", CLUSTER, "a1")
    assert certificate_subject(signs.certificate) is None
    begins = x509.load_pem_x509_certificate(node.certificate.encode()).not_valid_before_utc
    peer = {"notBefore": f"{begins:%b %d %H:%M:%S %Y} GMT"}
    assert peer_certificate_issued_at_s(peer) == now_s, "a revocation counts for those from before"
    assert expires_at_s(node.certificate) == now_s + CERTIFICATE_VALIDITY_DAYS * DAY_S
    assert expires_at_s(signs.certificate) == now_s + CA_VALIDITY_DAYS * DAY_S


def test_certificate_without_a_stele_uri_has_no_subject():
    assert peer_subject(None) is peer_subject({}) is None
    for kind, scheme, name in (
        ("DNS", "stele", "a1"),
        ("URI", "spiffe", "a1"),
        ("URI", "stele", "a1/b2"),
    ):
        named = {"subjectAltName": ((kind, f"{scheme}://{CLUSTER}/node/{name}"),)}
        assert peer_subject(named) is None


def test_each_side_sees_the_subject_of_the_peer_certificate():
    """A client certificate is optional on the operations port, because browsers use tokens."""
    accepted, dialled = shake(contexts("a1").rpc_server_context, contexts("a2").rpc_client_context)
    assert peer_subject(accepted.getpeercert()) == CertificateSubject("node", CLUSTER, "a2")
    assert peer_subject(dialled.getpeercert()) == CertificateSubject("node", CLUSTER, "a1")
    assert accepted.version() == "TLSv1.3"
    for own, subject in (
        (credentials("root", "operator"), CertificateSubject("operator", CLUSTER, "root")),
        (None, None),
    ):
        accepted, _ = shake(contexts("a1").ops_server_context, client_context(OURS, own))
        assert peer_subject(accepted.getpeercert()) == subject


def test_expired_certificate_can_be_renewed():
    listener = NodeTlsContexts(OURS, credentials("a1", age_days=9)).ops_server_context
    with pytest.raises(ssl.SSLCertVerificationError, match="expired"):
        shake(listener, client_context(OURS))
    shake(listener, client_context(OURS, allow_expired=True))
    with pytest.raises(ssl.SSLCertVerificationError):
        shake(listener, client_context(authority("1" * 32).certificate, allow_expired=True))


@pytest.mark.parametrize(
    ("mode", "owner", "group", "is_exposed"),
    [
        (0o600, 1000, 1000, False),
        (0o640, 1000, 1000, True),
        # Modes and owners as set by Kubernetes (for a pod with its own group), Docker and Podman.
        (0o440, 0, 2000, False),
        (0o444, 0, 0, False),
        (0o644, 0, 0, True),
        (0o444, 1000, 1000, True),
    ],
)
def test_secret_file_readable_by_others_is_rejected_unless_it_is_a_mounted_secret(
    tmp_path, mode, owner, group, is_exposed
):
    why = file_permission_problem(
        tmp_path, os.stat_result((stat.S_IFREG | mode, 1, 1, 1, owner, group, 0, 0, 0, 0))
    )
    assert bool(why) == is_exposed
    assert not why or "`chmod 600 " in why


def test_client_can_verify_a_node_by_its_address_alone():
    hosts = ["10.0.0.1", "a1.example"]
    own = authority().issue_credentials("node", CLUSTER, "a1", hosts, now_s=time.time())
    listener = NodeTlsContexts(OURS, own).http_server_context
    browser = ssl.create_default_context(cadata=OURS)
    for host in (*hosts, "localhost"):
        shake(listener, browser, host)
    with pytest.raises(ssl.SSLCertVerificationError, match=r"10\.0\.0\.2"):
        shake(listener, browser, "10.0.0.2")


def test_renewal_with_an_unusable_key_changes_nothing():
    """An encrypted key must not trigger a password prompt, which would block the process."""
    shows = NodeTlsContexts(OURS, A1)
    before = shows.rpc_client_context
    with pytest.raises(ssl.SSLError):
        shows.replace_certificates(replace(credentials("a2"), key=A1.key))
    key = serialization.load_pem_private_key(A1.key.encode(), None)
    locked = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.BestAvailableEncryption(b"word"),
    ).decode()
    with pytest.raises(ValueError, match="the key is password-protected"):
        shows.replace_certificates(replace(A1, key=locked))
    assert shows.rpc_client_context is before
    shake(shows.rpc_server_context, shows.rpc_client_context)


@pytest.fixture
def settings():
    plan = plan_cluster(cluster_id=CLUSTER, nodes=3, regions=1, port_base=8000, config=None)
    nodes = [replace(one, host=f"10.0.0.{one.id[1:]}") for one in plan.node]
    return replace(plan, node=tuple(nodes), secure=True)


def test_a_node_file_reads_back_as_it_was_written(tmp_path, settings):
    path, plain = tmp_path / "a1.stele", tmp_path / "cluster.toml"
    write_credentials_file(path, settings, TRUST)
    assert read_trust_bundle(path) == TRUST
    assert read_cluster_file(path) == settings
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert [one.name for one in tmp_path.iterdir()] == ["a1.stele"]
    path.chmod(0o640)
    with pytest.raises(ConfigError, match="other users can read the private key"):
        read_trust_bundle(path)
    plain.write_text(render_cluster_file(settings))
    assert read_trust_bundle(plain) is None


@pytest.mark.slow
def test_non_loopback_address_requires_tls_or_the_insecure_setting(tmp_path, settings):
    path = tmp_path / "a1.stele"
    write_credentials_file(path, settings, TRUST)
    secure = path.read_text()
    path.write_text(re.sub("^secure = true$", "", secure, flags=re.MULTILINE))
    with pytest.raises(ConfigError, match="only loopback addresses such as"):
        read_cluster_file(path)
    path.write_text(secure.replace("\nsecure = true", "\ninsecure = true"))
    assert read_cluster_file(path).insecure
    path.write_text(secure.replace("\nsecure = true", "\nsecure = true\ninsecure = true"))
    with pytest.raises(ConfigError, match="contradict"):
        read_cluster_file(path)


def test_secrets_never_appear_in_reprs_or_errors(tmp_path, settings):
    """This covers the text of any value, and lines quoted from a corrupt file."""
    for value in (TRUST, authority(), A1):
        assert "BEGIN" not in f"{value!r} {value}"
        assert SECRET not in f"{value!r} {value}"
    path = tmp_path / "a1.stele"
    for damaged in (SECRET, f"{SECRET}'"):
        write_credentials_file(path, settings, TRUST)
        path.write_text(path.read_text().replace(f'"{SECRET}"', damaged))
        with pytest.raises(ConfigError, match="secret") as refused:
            read_trust_bundle(path)
        assert SECRET not in str(refused.value)


@pytest.mark.parametrize("has_memfd", [True, False])
def test_private_key_is_not_written_to_the_temporary_directory(monkeypatch, tmp_path, has_memfd):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    if not has_memfd:
        monkeypatch.setattr("ctypes.CDLL", lambda *_, **__: object())
    os.utime(tmp_path, (0, 0))
    client_context(OURS, A1)
    assert tmp_path.stat().st_mtime == 0
