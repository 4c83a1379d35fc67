"""A session keeps the tokens of answers, which tell the server what the client has seen.

Rules
-----
1. The token of an answer is kept for the documents that the answer was about, and is sent with the
   next request about one of them. So the tokens stay small, and concurrent requests don't replace
   each other's. It replaces those that its request had sent, because it includes them.
2. Tokens are kept for the DOCUMENTS_MAX documents that were used last, and never decoded.
3. A client has a session of its own, for the calls outside of those that a program has begun. They
   share nothing: a program may hand the token of one to a user, who must not learn from it which
   documents others have used.
4. The token of a bulk request covers BULK_KNOWN documents. What it did with the others is
   remembered for RECENT_S seconds without a token, and answers that are older are not believed. By
   then the other regions have heard of it, unless they are cut off.
5. A document that is asked for by key is known by ``name_of(key)`` until an answer tells its id.
"""

import warnings
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Final, TypeVar

from docservice.client.threads import STATE_LOCK

T = TypeVar("T")

DOCUMENTS_MAX: Final = 1024
#: Most tokens in one header, and most characters, which is a little less than servers accept.
TOKENS_MAX: Final = 32
HEADER_CHARS_MAX: Final = 6000
#: Of this many concurrent requests for one document, the tokens of all answers are kept.
AT_ONCE_MAX: Final = 16
#: How many documents the token of a bulk request covers: those that were answered last.
BULK_KNOWN: Final = 32
#: Of how many more that is remembered, and for how long.
RECENT_MAX: Final = 5_000
RECENT_S: Final = 60.0


def name_of(key: str) -> str:
    """Return what stands for the id of the document with this key. No id looks like it."""
    return f"key {key}"


class Header:
    def __init__(self, tokens: Iterable[str], chars_max: int = HEADER_CHARS_MAX) -> None:
        self._tokens = dict.fromkeys(tokens)
        self._chars_max = chars_max

    def add(self, tokens: Iterable[str]) -> bool:
        """Add the tokens of a document, if there is room for all of them. Returns whether so."""
        new = [token for token in tokens if token not in self._tokens]
        if new:
            wider = self._tokens | dict.fromkeys(new)
            length = sum(len(token) + 1 for token in wider)
            if len(wider) > TOKENS_MAX or length > self._chars_max:
                return False
            self._tokens = wider
        return True

    def __str__(self) -> str:
        return ",".join(self._tokens)


class Session:
    """A session, in which reads never show less than earlier requests have.

    Args:
        token: The ``token`` of another session to continue, perhaps from another process.
    """

    def __init__(self, token: str = "") -> None:
        self._inherited = [part.strip() for part in token.split(",") if part.strip()]
        #: The tokens by document. Concurrent requests for a document leave more than one.
        self._tokens: dict[str, tuple[str, ...]] = {}
        #: The ids of documents that were created or asked for by key.
        self._ids: dict[str, str] = {}
        #: Until when it is remembered, by rule 4, whether a document exists.
        self._recent: dict[str, tuple[float, bool]] = {}

    @property
    def token(self) -> str:
        """A token with which another session can continue this one. It has the latest documents."""
        header = Header(self._inherited, HEADER_CHARS_MAX // 2)
        with STATE_LOCK:
            known = list(self._tokens.values())
        for tokens in reversed(known):
            if not header.add(tokens):
                # Of many answers that came at once, the latest says most.
                header.add(tokens[-1:])
                break
        return str(header)

    def empty_header(self) -> Header:
        """Return the tokens that go with every request."""
        return Header(self._inherited)

    def header(self, document_ids: Iterable[str]) -> str:
        """Return the tokens to send with a request for these documents, as far as there is room."""
        document_ids = tuple(document_ids)
        if len(document_ids) == 1 and not self._inherited:
            tokens = self.known(document_ids[0])
            if len(tokens) < 2:
                # This is nearly every request.
                return tokens[0] if tokens else ""
        header = self.empty_header()
        for document_id in document_ids:
            tokens = self.known(document_id)
            while not header.add(tokens):
                # Of many answers that came at once, the latest say most.
                tokens = tokens[1:]
        return str(header)

    def has_room_for(self, document_ids: Iterable[str]) -> bool:
        """Whether the tokens for all these documents fit into one request.

        Deprecated: the client splits bulk requests by itself, so programs need not check this.
        """
        warnings.warn(
            "Session.has_room_for is deprecated: the client splits bulk requests by itself",
            DeprecationWarning,
            stacklevel=2,
        )
        known = [token for document_id in document_ids for token in self.known(document_id)]
        return Header(()).add([*self._inherited, *known])

    def known(self, document_id: str) -> tuple[str, ...]:
        with STATE_LOCK:
            return self._tokens.get(self._ids.get(document_id, document_id), ())

    def note(self, document_ids: Iterable[str], token: str, brought: str) -> None:
        """Keep the token of an answer about these documents. Its request had sent ``brought``."""
        kept, ids = self._tokens, self._ids
        alone, known = (token,), brought.split(",")
        with STATE_LOCK:
            for name in document_ids:
                document_id = ids.get(name, name)
                besides = [one for one in kept.pop(document_id, ()) if one not in known]
                kept[document_id] = (*besides[1 - AT_ONCE_MAX :], token) if besides else alone
            _shorten(kept, DOCUMENTS_MAX)

    def note_recent(self, states: Mapping[str, bool], now_s: float) -> None:
        """Keep of documents whether they exist, by rule 4."""
        existing, deleted = (now_s + RECENT_S, True), (now_s + RECENT_S, False)
        with STATE_LOCK:
            self._recent |= {one: existing if exists else deleted for one, exists in states.items()}
            _shorten(self._recent, RECENT_MAX)

    def is_older(self, name: str, now_s: float, *, exists: bool) -> bool:
        """Whether an answer about a document is older than what is remembered by rule 4."""
        known = self._recent.get(self._ids.get(name, name))
        return known is not None and known[0] > now_s and known[1] != exists

    def note_ids(self, ids: Mapping[str, str]) -> None:
        """Keep which documents have some keys, and what is known of them by either name."""
        named = {name_of(key): document_id for key, document_id in ids.items()}
        with STATE_LOCK:
            for name in named.keys() & self._tokens.keys():
                by_id, by_key = self._tokens.pop(named[name], ()), self._tokens.pop(name)
                self._tokens[named[name]] = (*by_id, *by_key)[-AT_ONCE_MAX:]
            self._ids |= named
            _shorten(self._ids, RECENT_MAX)

    def forget(self, tokens: str) -> None:
        """Forget tokens that a server has refused, and what was known by them."""
        refused = tokens.split(",")
        with STATE_LOCK:
            for document_id, known in list(self._tokens.items()):
                if any(token in refused for token in known):
                    del self._tokens[document_id]


def _shorten(kept: dict[str, T], count_max: int) -> None:
    if len(kept) > count_max:
        for name in tuple(islice(kept, len(kept) - count_max)):
            del kept[name]
