"""Builds the TLS contexts for each kind of connection.

Rules
-----
1. Nodes and operators are verified against the cluster's CA, and identified by their certificate
   (``kvnode.security.authority``). Host names are not checked.
2. A listener switches to a new certificate without a restart (``kvnode.security.certificates``).

A renewal builds new contexts, and the listener's SNI callback assigns the newest context to each
connection. Calling ``load_cert_chain`` on the old context would not work: if the key type changed,
OpenSSL would keep the old certificate as well.
"""

import ssl
from collections.abc import Callable
from functools import partial
from typing import Final

from kvnode.runtime.memory_files import file_in_memory
from kvnode.security.identity import TlsCredentials
from kvnode.security.trust import Stage

_ALPN_PROTOCOLS: Final = ["http/1.1"]
#: OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which the ``ssl`` module has no constant.
_SKIP_EXPIRY_CHECK_FLAG: Final = ssl.VerifyFlags(0x200000)


class NodeTlsContexts:
    """The TLS contexts of one node or document service.

    Args:
        own: This process's certificate and key from the cluster's CA.
        certificate: An optional separate certificate for the HTTP API.

    Raises:
        ssl.SSLError: A certificate or key is invalid, or they do not match.
        ValueError: A key is password-protected.
    """

    def __init__(
        self, authority: str, own: TlsCredentials, certificate: str = "", key: str = ""
    ) -> None:
        self._ca_certificate = authority
        #: The stage of rotation that the newest contexts belong to.
        self.stage = Stage()
        self.stage_change_callbacks: list[Callable[[], None]] = []
        #: The listeners' contexts for new connections, and the context for dialling other nodes.
        #: Read ``rpc_client_context`` for each connection, because a renewal replaces it.
        *self._newest_contexts, self.rpc_client_context = self._build_contexts(
            authority, own, certificate, key
        )
        #: The contexts with which the listeners are created. They stay valid after a renewal. The
        #: RPC port requires a client certificate, the operations port accepts a certificate or a
        #: token, and the HTTP API uses only tokens.
        self.rpc_server_context, self.ops_server_context, self.http_server_context = (
            self._newest_contexts
        )
        for index, context in enumerate(self._newest_contexts):
            context.sni_callback = partial(self._use_newest_context, index)

    def replace_certificates(
        self, own: TlsCredentials, certificate: str = "", key: str = "", authority: str = ""
    ) -> None:
        """Switch to new certificates. If they are invalid, raise and keep the old ones."""
        authority = authority or self._ca_certificate
        *self._newest_contexts, self.rpc_client_context = self._build_contexts(
            authority, own, certificate, key
        )
        self._ca_certificate = authority

    def enter_stage(self, stage: Stage) -> None:
        """Announce the stage of the certificates that were just installed."""
        self.stage = stage
        for callback in self.stage_change_callbacks:
            callback()

    def _use_newest_context(
        self, index: int, connection: ssl.SSLObject, _: str | None, __: ssl.SSLContext
    ) -> None:
        """Switch a new connection to the newest TLS context, which has the current certificate.

        This is the SNI callback. OpenSSL calls it in every handshake, even if the client sends no
        server name.
        """
        connection.context = self._newest_contexts[index]

    def _build_contexts(
        self, authority: str, own: TlsCredentials, certificate: str, key: str
    ) -> tuple[ssl.SSLContext, ...]:
        accept, dial = map(ssl.SSLContext, (ssl.PROTOCOL_TLS_SERVER, ssl.PROTOCOL_TLS_CLIENT))
        for context in (accept, dial):
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.check_hostname = False
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(cadata=authority)
            _load_certificate(context, own.certificate, own.key)
        operations = _http_server_context(own.certificate, own.key)
        operations.verify_mode = ssl.CERT_OPTIONAL
        operations.load_verify_locations(cadata=authority)
        clients = _http_server_context(
            certificate or own.certificate, key if certificate else own.key
        )
        return accept, operations, clients, dial


def _http_server_context(certificate: str, key: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(_ALPN_PROTOCOLS)
    _load_certificate(context, certificate, key)
    return context


def client_context(
    authority: str, own: TlsCredentials | None = None, *, allow_expired: bool = False
) -> ssl.SSLContext:
    """Return the context for calls to the HTTP listeners of nodes.

    Any node certificate from the CA is accepted, whatever the node's address (module rule 1). The
    caller must check the name in the certificate if it matters which node responds.

    Args:
        own: The operator's client certificate.
        allow_expired: Accept a node's expired certificate, so that it can be renewed. This adds no
            risk, because a node's key is in the same file as the signing secret. Anyone who stole
            an expired key also has that secret, which is valid for as long as the CA.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.check_hostname = False
    context.load_verify_locations(cadata=authority)
    if allow_expired:
        context.verify_flags |= _SKIP_EXPIRY_CHECK_FLAG
    if own is not None:
        _load_certificate(context, own.certificate, own.key)
    return context


def _load_certificate(context: ssl.SSLContext, certificate: str, key: str) -> None:
    """Load a certificate and key into a context. OpenSSL can only read them from a file."""
    with file_in_memory(f"{key}\n{certificate}") as path:
        context.load_cert_chain(path, password=_reject_encrypted_key)


def _reject_encrypted_key() -> str:
    """Reject an encrypted key. Otherwise OpenSSL would block on a password prompt."""
    raise ValueError("the key is password-protected, so a node cannot load it; remove the password")
