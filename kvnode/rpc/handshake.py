"""The handshake, in which both sides of a new connection prove that they know the cluster's secret.

PROTOCOL.md has the fields of its two messages, HELLO and PROOF.

Rules
-----
1. The proof covers both nonces, so it can't be replayed. It also covers the prover's role (dialer
   or acceptor), so it can't be reflected; and whatever later releases add to HELLO.
2. If both sides have the same epoch of a region but different layouts, they have read different
   cluster files. Each would send documents to nodes where the other does not look for them, so they
   refuse each other. Different epochs are no reason to refuse, for the side with the older layout
   will soon learn the newer one (``kvnode.services.layout.phases``).
3. A refusal tells the other side its reason, for an operator to read. It never says more than which
   field differed.
4. On plain links there may be nodes of older releases, which refuse a HELLO with more fields than
   they know. There a nonce that begins with MARK says which features its sender speaks. (TLS 1.3
   marks downgrades in the server's random in the same way: RFC 8446, section 4.1.3.)
"""

import hashlib
import hmac
from collections.abc import Mapping, Sequence
from operator import itemgetter
from typing import Annotated, Any, Final

import msgpack
import msgspec

from kvnode.rpc.frames import Message, ProtocolError
from kvnode.security.identity import subject_of
from kvnode.topology.formats import NEWEST_FORMAT, OLDEST_FORMAT
from kvnode.topology.rings import Version

PROTOCOL_VERSION: Final = 2
#: What only nodes speak, and all of them do: they can be asked for signs of life, do without a link
#: while nobody needs it, and report watermarks. So a node at rest costs the same in any cluster.
NODE_FEATURES: Final = ("quiet", "rest", "reports")
#: The features that say which cluster formats a process supports, beyond the oldest one.
_FORMATS: Final = {
    f"format{number}": number for number in range(OLDEST_FORMAT + 1, NEWEST_FORMAT + 1)
}
#: The feature of nodes that accept the operation VOTE_MERGE.
VOTE_MERGE_FEATURE: Final = "vote-merge"
#: What this release speaks beyond what all releases with the same version do.
FEATURES: Final = ("access", *NODE_FEATURES, *_FORMATS, VOTE_MERGE_FEATURE)
NONCE_BYTES: Final = 16
#: The names of document services start with this. A node's id can't.
CLIENT_PREFIX: Final = "client/"
#: How a nonce begins that says which features its sender speaks. A byte with their bits follows.
#: Enough random ones are left, because a nonce need only be unique.
MARK: Final = b"stele+"
#: By feature, its bit in that byte. What only makes sense on encrypted links has none.
_BITS: Final = {
    feature: 1 << place
    for place, feature in enumerate((*NODE_FEATURES, "format5", VOTE_MERGE_FEATURE))
}
_NAME_BYTES_MAX: Final = 64
_RELEASE_LENGTH_MAX: Final = 32
#: Where these fields are in HELLO, in all versions, so that each side can say which it refuses.
_VERSION, _NAME, _RELEASE = 0, 2, 5


class _Hello(msgspec.Struct, array_like=True):
    """The fields of HELLO, behind which there may be others."""

    version: int
    cluster_id: str
    name: str
    layouts: list[Version]
    nonce: Annotated[bytes, msgspec.Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
    release: Any = ""
    features: frozenset[str] = frozenset()
    process: Any = b""


class Handshake:
    """One side of one handshake, without IO: messages in, messages out.

    Args:
        name: A node id, or ``client/...`` for a document service.
        release: The release of this side. Empty on a plain link; see rule 4.
        process: Tells this process from others with the same name; empty if there can be none.
    """

    def __init__(
        self,
        *,
        secret: bytes,
        cluster_id: str,
        name: str,
        layouts: Sequence[Version],
        dialer: bool,
        nonce: bytes,
        release: str = "",
        features: Sequence[str] = FEATURES,
        process: bytes = b"",
    ) -> None:
        assert len(nonce) == NONCE_BYTES
        self._secret = secret
        self._cluster_id = cluster_id
        self._epochs = {region: (epoch, digest) for region, epoch, digest in layouts}
        self.dialer = dialer
        self.features = frozenset(features)
        if not release:
            nonce = _marked(nonce, features)
        self._own_fields = [PROTOCOL_VERSION, cluster_id, name, list(map(list, layouts)), nonce]
        if release:
            self._own_fields += [release, list(features), *([process] if process else [])]
        self._peer_fields: list[Any] | None = None
        #: The name that the other side claims, proven or not.
        self.claimed = ""
        #: The layouts that the other side uses.
        self.peer_layouts: list[Version] = []
        #: What the other side speaks beyond the protocol's version.
        self.peer_features: frozenset[str] = frozenset()
        #: The process of the other side; empty if that does not say it.
        self.peer_process = b""

    @property
    def peer_format(self) -> int:
        """The newest cluster format that the other side supports."""
        return max(_FORMATS.get(feature, OLDEST_FORMAT) for feature in ("", *self.peer_features))

    def hello(self) -> list[Any]:
        return self._own_fields

    def receive_hello(self, message: Message) -> bytes:
        """Check the other side's HELLO and return this side's PROOF.

        Raises:
            ProtocolError: another protocol version, another cluster, or not a HELLO.
        """
        fields = message[1:]
        if self._peer_fields is not None or not fields:
            raise ProtocolError("not a hello")
        self.claimed = _text_at(fields, _NAME, _NAME_BYTES_MAX)
        if isinstance(fields[_VERSION], int) and fields[_VERSION] != self._own_fields[_VERSION]:
            # Checked first, because another version may have changed all else, even the number of
            # fields.
            raise ProtocolError(self._another_version(fields))
        try:
            hello = msgspec.convert(fields, _Hello)
        except msgspec.ValidationError as error:
            raise ProtocolError("not a hello") from error
        if hello.cluster_id != self._cluster_id:
            raise ProtocolError("cluster id differs")
        if not 0 < len(hello.name.encode()) <= _NAME_BYTES_MAX:
            raise ProtocolError("name is not a short string")
        for region, epoch, digest in hello.layouts:
            known = self._epochs.get(region)
            if known is not None and epoch == known[0] and digest != known[1]:
                raise ProtocolError(
                    f"layouts of region {region} differ at epoch {epoch}: the two sides read "
                    "different cluster files"
                )
        self.peer_layouts = hello.layouts
        self.peer_features = hello.features | _features_marked(hello.nonce)
        self.peer_process = hello.process if isinstance(hello.process, bytes) else b""
        self._peer_fields = fields
        return self._proof(self._own_fields, fields, dialer=self.dialer)

    def _another_version(self, fields: Sequence[Any]) -> str:
        """Say which versions and releases don't fit, and what helps; on both sides the same."""
        sides = []
        for side in sorted((self._own_fields, fields), key=itemgetter(_VERSION)):
            name = _text_at(side, _NAME, _NAME_BYTES_MAX) or "the other side"
            release = _text_at(side, _RELEASE, _RELEASE_LENGTH_MAX)
            sides.append(f"{name} speaks {side[_VERSION]}{release and f' (release {release})'}")
        return f"protocol version differs: {', '.join(sides)}; upgrade release by release"

    def receive_proof(self, message: Message) -> str:
        """Check the other side's PROOF and return its name.

        Raises:
            ProtocolError: no HELLO came before, or the other side does not know the secret.
        """
        if self._peer_fields is None or len(message) != 2 or not isinstance(message[1], bytes):
            raise ProtocolError("not a proof")
        wanted = self._proof(self._peer_fields, self._own_fields, dialer=not self.dialer)
        if not hmac.compare_digest(wanted, message[1]):
            raise ProtocolError("cluster secret differs")
        name: str = self._peer_fields[2]
        # The connection keeps this object, and a node may have a thousand of them.
        self._own_fields, self._peer_fields, self._epochs = [], [], {}
        return name

    def _proof(self, prover: list[Any], other: list[Any], *, dialer: bool) -> bytes:
        role = b"dialer" if dialer else b"acceptor"
        covered: bytes = msgpack.packb([role, prover, other])
        return hmac.new(self._secret, covered, hashlib.sha256).digest()


def _text_at(fields: Sequence[Any], place: int, length_max: int) -> str:
    """Return a text of a HELLO that was not checked, as it can be shown; empty if it is none."""
    text = fields[place] if len(fields) > place else ""
    return "".join(filter(str.isprintable, text[:length_max])) if isinstance(text, str) else ""


def _marked(nonce: bytes, features: Sequence[str]) -> bytes:
    """Return a nonce that says which features its sender speaks; see rule 4."""
    bits = sum(_BITS.get(feature, 0) for feature in features)
    return MARK + bytes([bits]) + nonce[len(MARK) + 1 :] if bits else nonce


def _features_marked(nonce: bytes) -> frozenset[str]:
    """Return the features that a nonce names. A random one does so once in 2 ** 48 times."""
    bits = nonce[len(MARK)] if nonce.startswith(MARK) else 0
    return frozenset(feature for feature, bit in _BITS.items() if bits & bit)


def certificate_mismatch(certificate: Mapping[str, Any] | None, cluster_id: str, peer: str) -> str:
    """Return whose certificate a peer shows; empty if it is its own.

    A document service may have that of anybody in the cluster.
    """
    subject = subject_of(certificate)
    if subject is None or subject.cluster_id != cluster_id:
        return "somebody outside this cluster"
    if peer.startswith(CLIENT_PREFIX) or subject[::2] == ("node", peer):
        return ""
    return f"{subject.kind} {subject.name}"
