"""What TLS needs for each kind of link: certificates to show, and whom to believe.

Rules
-----
1. Nodes and operators are verified by the cluster's authority, and named by their certificate
   (``kvnode.trust.authority``). The address that was called says nothing about them.
2. A listener takes a new certificate without a restart (``kvnode.trust.certificates``).

A context keeps the certificate of each type of key, and ``load_cert_chain`` would replace only one
of the same type. So a listener has a context that hands each connection on to the newest one.
"""

import ssl
from functools import partial
from tempfile import NamedTemporaryFile
from typing import Final

from kvnode.trust.identity import Credentials

_HTTP: Final = ["http/1.1"]
#: X509_V_FLAG_NO_CHECK_TIME of OpenSSL, for which the module ssl has no name.
_NO_CHECK_TIME: Final = ssl.VerifyFlags(0x200000)


class NodeContexts:
    """The contexts of one node, or of one document service.

    Args:
        certificate: What it shows to clients of the document API instead, if not empty.

    Raises:
        ssl.SSLError: A certificate or a key can't be read, or they don't belong together.
        ValueError: A key has a password.
    """

    def __init__(
        self, authority: str, own: Credentials, certificate: str = "", key: str = ""
    ) -> None:
        self._authority = authority
        #: Those of listeners for connections from now on; and that for calls to other nodes, to be
        #: looked up anew for each call.
        *self._newest, self.dial_nodes = self._made(own, certificate, key)
        #: To be given to listeners, once. Nodes must show who they are, operators may do so or send
        #: a token, and clients of the document API send tokens.
        self.accept_nodes, self.operations, self.clients = self._newest
        for place, context in enumerate(self._newest):
            context.sni_callback = partial(self._hand_on, place)

    def renew(self, own: Credentials, certificate: str = "", key: str = "") -> None:
        """Show others from now on. If it raises as above, nothing has changed."""
        *self._newest, self.dial_nodes = self._made(own, certificate, key)

    def _hand_on(
        self, place: int, connection: ssl.SSLObject, _: str | None, __: ssl.SSLContext
    ) -> None:
        """Called at the beginning of each handshake, also if the client names no host."""
        connection.context = self._newest[place]

    def _made(self, own: Credentials, certificate: str, key: str) -> tuple[ssl.SSLContext, ...]:
        accept, dial = map(ssl.SSLContext, (ssl.PROTOCOL_TLS_SERVER, ssl.PROTOCOL_TLS_CLIENT))
        for context in (accept, dial):
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.check_hostname = False
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(cadata=self._authority)
            _load(context, own.certificate, own.key)
        operations = _for_anybody(own.certificate, own.key)
        operations.verify_mode = ssl.CERT_OPTIONAL
        operations.load_verify_locations(cadata=self._authority)
        clients = _for_anybody(certificate or own.certificate, key if certificate else own.key)
        return accept, operations, clients, dial


def _for_anybody(certificate: str, key: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(_HTTP)
    _load(context, certificate, key)
    return context


def to_nodes(
    authority: str, own: Credentials | None = None, *, even_expired: bool = False
) -> ssl.SSLContext:
    """Return the context for calls to the HTTP listeners of nodes.

    Whoever has a certificate of the authority as a node is believed, whatever its address is; see
    rule 1. The caller must compare the name if it matters which node answers.

    Args:
        own: What to show to the nodes, for operators.
        even_expired: Whether a certificate may have ended, so that the node can be given a newer
            one. Its file has the cluster's secret too, which counts for longer: whoever has found
            the file has nothing to gain by this.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.check_hostname = False
    context.load_verify_locations(cadata=authority)
    if even_expired:
        context.verify_flags |= _NO_CHECK_TIME
    if own is not None:
        _load(context, own.certificate, own.key)
    return context


def _load(context: ssl.SSLContext, certificate: str, key: str) -> None:
    """Have a context show a certificate. OpenSSL reads it from a file only."""
    with NamedTemporaryFile("w", prefix="stele-", encoding="utf-8") as file:
        file.write(f"{key}\n{certificate}")
        file.flush()
        context.load_cert_chain(file.name, password=_refuse_password)


def _refuse_password() -> str:
    """Called for a key with a password. OpenSSL would ask the terminal, and all would wait."""
    raise ValueError("the key is password-protected, so a node cannot load it; remove the password")
