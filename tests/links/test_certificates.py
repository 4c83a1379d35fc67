"""The certificates that a process presents, and how it reloads them while it runs."""

import asyncio
import os
import time

import pytest
from msgspec.structs import replace

from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.credentials import read_credentials
from kvnode.config.nodefile import credentials_owner_name, read_trust_bundle
from kvnode.config.writing import write_credentials_file
from kvnode.errors import ConfigError
from kvnode.security.contexts import client_context
from kvnode.security.identity import peer_subject
from kvnode.security.listener import ALL_INTERFACES, TlsServer
from kvnode.topology.settings import TlsSettings
from tests.support.trusted import CLUSTER, DAY_S, authority, credentials, write_cluster

HOST = "127.0.0.1"


class Files:
    """The files of a cluster with one node, and its log."""

    def __init__(self, directory):
        self.path = directory / "a1.stele"
        self.certificate, self.key = directory / "public.crt", directory / "public.key"
        self._told = []

    def info(self, event, *, detail):
        assert detail
        self._told.append(event)

    warning = info

    def read(self):
        return read_credentials(self.path, "a1", None, self)

    def change(self, own=None, **changed):
        trust, settings = read_trust_bundle(self.path), read_cluster_file(self.path)
        assert trust
        trust = replace(trust, credentials=(own or trust.credentials[0],))
        write_credentials_file(self.path, replace(settings, **changed), trust)

    def publish(self, own, key=""):
        """Write the client-facing certificate files, as a public certificate tool does."""
        self.certificate.write_text(own.certificate)
        self.key.write_text(key or own.key)

    def events(self):
        told, self._told = self._told, []
        return told


@pytest.fixture
def files(tmp_path):
    write_cluster(tmp_path, [HOST], port_base=20_000)
    return Files(tmp_path)


def renewed(name="a1", days=300):
    return authority().issue_credentials(
        "node", CLUSTER, name, [HOST], now_s=time.time(), days=days
    )


async def seen(certificates):
    """Return the name and expiry of the certificates that the RPC and HTTP listeners present."""
    found = []
    for context in (
        certificates.contexts.rpc_server_context,
        certificates.contexts.http_server_context,
    ):
        server = TlsServer(asyncio.Protocol, context)
        await server.start(HOST, 0)
        port = server.sockets[0].getsockname()[1]
        tls = client_context(authority().certificate, credentials("a2"))
        _, writer = await asyncio.open_connection(HOST, port, ssl=tls)
        shown = writer.get_extra_info("peercert")
        subject = peer_subject(shown)
        found.append(f"{subject.name if subject else ''} {shown['notAfter']}")
        writer.close()
        server.close()
        await server.wait_closed()
    return found[0], found[1]


@pytest.mark.slow
async def test_changed_node_file_is_reloaded_and_invalid_one_is_ignored(files):
    """No restart is needed, and a typo can't leave the node without certificates."""
    certificates = files.read().certificates
    first = await seen(certificates)
    certificates.reload_if_changed()
    assert files.events() == [], "nothing has changed"

    files.change(renewed())
    certificates.reload_if_changed()
    second = await seen(certificates)
    assert files.events() == ["certificate.renewed"]
    assert second[0] != first[0]
    assert second[1] != first[1]

    others = authority("1" * 32).issue_credentials("node", CLUSTER, "a1", [], now_s=time.time())
    mixed = replace(renewed(), key=others.key)
    for bad in (renewed("a3"), others, mixed, replace(mixed, certificate="no certificate")):
        files.change(bad)
        certificates.reload_if_changed()
        assert files.events() == ["certificate.refused"]
        assert await seen(certificates) == second
        certificates.reload_if_changed()
        assert files.events() == [], "once for each change"
    files.path.unlink()
    certificates.reload()
    assert files.events() == ["certificate.refused"]
    assert await seen(certificates) == second


@pytest.mark.slow
async def test_custom_certificate_is_served_to_clients_while_peers_get_the_node_certificate(files):
    """Certificate and key are replaced in turn. Meanwhile the old pair is used, with a warning."""
    files.publish(credentials("a3"))
    files.change(tls=TlsSettings(certificate="public.crt", key="public.key"))
    certificates = files.read().certificates
    first = await seen(certificates)
    assert first[0].startswith("a1 ")
    assert first[1].startswith("a3 ")

    newer = renewed("a3")
    files.publish(newer, key=credentials("a3").key)
    certificates.reload_if_changed()
    assert files.events() == ["certificate.refused"]
    assert await seen(certificates) == first
    assert "the new files cannot be loaded" in certificates.warning_text(time.time())
    files.publish(newer)
    certificates.reload_if_changed()
    assert files.events() == ["certificate.renewed"]
    assert "refused" not in [one.kind for one in certificates.warnings(time.time())]
    assert (await seen(certificates))[0] == first[0]
    assert (await seen(certificates))[1] != first[1]

    files.change(renewed())
    certificates.reload_if_changed()
    assert (await seen(certificates))[1].startswith("a3 "), "the node's own is for nodes"


async def test_text_around_a_pem_certificate_is_ignored(files):
    """OpenSSL ignores such text, and so do the programs that write these files."""
    files.publish(credentials("a3"))
    for encoding in ("utf-8", "latin-1"):
        comment = "# Zertifikat für api.example\n".encode(encoding)
        files.certificate.write_bytes(comment + credentials("a3").certificate.encode())
        files.change(tls=TlsSettings(certificate="public.crt", key="public.key"))
        certificates = files.read().certificates
        assert (await seen(certificates))[1].startswith("a3 ")


def test_node_with_a_host_name_listens_on_ipv4_and_ipv6(files):
    """The name may resolve to either family. This also applies to files from the first release."""
    (own,), (node,) = read_trust_bundle(files.path).credentials, read_cluster_file(files.path).node
    for host, listen in (("node1.example", ALL_INTERFACES), ("10.0.0.1", "0.0.0.0")):
        files.change(replace(own, listen="0.0.0.0"), node=(replace(node, host=host),))
        assert files.read().listen_host == listen


async def test_renewed_certificate_is_saved_to_the_node_file(files):
    """Otherwise the next start would go back to the old one."""
    certificates = files.read().certificates
    newer = renewed()
    certificates.renew(newer.certificate, newer.key)
    certificates.reload_if_changed()
    assert files.events() == ["certificate.renewed"]
    again = files.read().certificates
    assert again.expiry_times_s == certificates.expiry_times_s
    assert await seen(again) == await seen(certificates)

    before = files.path.read_bytes()
    for bad in (renewed("a2"), replace(newer, key=renewed().key), replace(newer, key="")):
        with pytest.raises(ValueError, match="certificate"):
            certificates.renew(bad.certificate, bad.key)
    assert files.path.read_bytes() == before
    assert await seen(again) == await seen(certificates)


async def test_renewed_certificate_is_not_used_if_it_cannot_be_saved(files, monkeypatch):
    """The operator learns of the problem now, and not after a restart months later."""
    certificates = files.read().certificates
    first = await seen(certificates)

    def full(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    newer = renewed()
    with pytest.raises(OSError, match="No space"):
        certificates.renew(newer.certificate, newer.key)
    assert await seen(certificates) == first


def test_certificate_expiry_is_reported_a_month_ahead(files):
    """This includes the certificate authority's expiry, which is easily forgotten after years."""
    files.change(renewed(days=40))
    certificates = files.read().certificates
    now_s = time.time()
    assert certificates.warning_text(now_s) == ""
    assert (
        certificates.warning_text(now_s + 20 * DAY_S) == "has a certificate that expires in 20 days"
    )
    (ended,) = certificates.warnings(now_s + 41 * DAY_S)
    assert (ended.kind, ended.has_expired) == ("node", True)
    years_later_s = certificates.expiry_times_s["authority"] - 20 * DAY_S
    assert {one.kind for one in certificates.warnings(years_later_s)} == {"node", "authority"}


def test_node_file_without_credentials_is_rejected_with_advice(files):
    """Somebody has copied the cluster file alone, or another node's file."""
    assert credentials_owner_name(files.path) == "a1"
    bare = files.path.with_name("cluster.toml")
    text = files.path.read_text().partition("\n# The cluster's CA certificate")[0]
    bare.write_text(text)
    assert credentials_owner_name(bare) is None
    secret = files.path.with_name("secret")
    secret.write_text("00" * 32)
    secret.chmod(0o600)
    with pytest.raises(ConfigError, match="Use the node file that"):
        read_credentials(bare, "a1", secret, files)
    with pytest.raises(ConfigError, match="--secret-file"):
        read_credentials(bare, "a1", None, files)
    files.change(replace(credentials("a3"), name="a1"))
    with pytest.raises(ConfigError, match="issued to node a3, but this process is node a1"):
        files.read()
    with pytest.raises(ConfigError, match="no credentials for a2, only for a1"):
        read_credentials(files.path, "a2", None, files)
