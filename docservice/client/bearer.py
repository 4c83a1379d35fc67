"""Supplies the bearer token of each request, and renews it when a server rejects it.

Rules
-----
1. If the ``token`` option is a path, the file's token is cached for a second, or until a server
   rejects it. While the file is unreadable, for example because it is being replaced, the previous
   token is used.
2. If the ``token`` option is a function, it is called for the first request, and again after a
   server rejects the token. Concurrent requests share one call.
3. A rejected request is sent again only if renewal gave a different token. The token function is
   called at most once in RENEW_S seconds, so that a client whose tokens are all rejected does not
   flood the token issuer.
4. No error or log message contains a token. The header's ``repr`` hides the token too, because
   libraries and debuggers print headers.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from json import detect_encoding
from math import inf
from pathlib import Path
from typing import Final

from docservice.client import arguments
from docservice.client.errors import NoAnswer
from docservice.client.threads import STATE_LOCK

#: How long a token that was read from a file is cached.
TOKEN_FILE_CACHE_S: Final = 1.0
#: The minimum time between two renewals through the token function.
RENEW_S: Final = 1.0
_JWT_PREFIX: Final = "eyJ"

#: The token itself, the file that contains it, or a function that returns one.
Token = str | Path | Callable[[], str | Awaitable[str]]


class Bearer(str):
    """The value of an Authorization header. Its ``repr`` hides the token."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "'Bearer ...'"


class TokenSource(ABC):
    """Supplies and renews the bearer token of one client.

    ``given`` is the client's ``token`` option: a token, the path of a token file, or a function
    that returns a token. Subclasses define how that function is called.

    Raises:
        TypeError, ValueError: ``given`` is not a valid ``Token``.
    """

    def __init__(self, given: object, now: Callable[[], float]) -> None:
        self._now = now
        self._token_path = given if isinstance(given, Path) else None
        self._token_function = given if callable(given) else None
        self._header: Bearer | None = None
        #: The earliest time at which the file is reread or the function is called again.
        self._next_refresh_s = -inf
        if self._token_path is not None:
            try:
                self._header = _read_token_file(self._token_path)
            except OSError as error:
                if self._token_path.name.startswith(_JWT_PREFIX):
                    msg = "the token file's path is itself a token; pass it as a str"
                    raise ValueError(msg) from None
                msg = f"cannot read the token file {self._token_path}: {error.strerror}"
                raise ValueError(msg) from error
        elif self._token_function is None:
            self._header = _to_bearer_header(given, "token")

    async def header(self, within_s: float) -> Bearer:
        """Return the current Authorization header."""
        if self._token_path is not None and self._now() >= self._next_refresh_s:
            self._reload_token_file(self._token_path)
        if self._header is not None:
            return self._header
        with STATE_LOCK:
            if self._header is None and not self._is_fetching_token():
                self._start_fetching_token()
        return await self._await_new_auth_header(within_s)

    async def replace(self, refused: str, within_s: float) -> Bearer | None:
        """Renew the token after a server rejected it.

        ``refused`` is the rejected Authorization header. Returns the new header, or None if no
        different token is available.
        """
        if self._token_path is not None:
            self._reload_token_file(self._token_path)
        elif self._token_function is not None:
            with STATE_LOCK:
                if self._header == refused and not self._is_fetching_token():
                    if self._now() < self._next_refresh_s:
                        return None
                    self._next_refresh_s = self._now() + RENEW_S
                    self._start_fetching_token()
                is_pending = self._header == refused
            if is_pending:
                await self._await_new_auth_header(within_s)
        return self._header if self._header != refused else None

    def _reload_token_file(self, path: Path) -> None:
        self._next_refresh_s = self._now() + TOKEN_FILE_CACHE_S
        with suppress(OSError, ValueError):
            self._header = _read_token_file(path)

    async def _await_new_auth_header(self, within_s: float) -> Bearer:
        header = await self._wait_for_fetched_token(within_s)
        if header is None:
            raise NoAnswer(
                f"the function passed as the 'token' argument took longer than {within_s:.3g} s",
                "not_applied",
            )
        return header

    def _validate_and_cache_token(self, token: object) -> Bearer:
        """Validate the result of the user's token function, and cache it as the current header."""
        self._header = _to_bearer_header(token, "the token that the function returned")
        return self._header

    @abstractmethod
    def _is_fetching_token(self) -> bool:
        """Whether the user's token function is currently running."""

    @abstractmethod
    def _start_fetching_token(self) -> None:
        """Run the user's token function in the background.

        Pass the token that it returns to ``_validate_and_cache_token``.
        """

    @abstractmethod
    async def _wait_for_fetched_token(self, within_s: float) -> Bearer | None:
        """Wait for the user's token function. Return the new header, or None on a timeout."""


def _read_token_file(path: Path) -> Bearer:
    content = path.read_bytes()
    # Windows PowerShell redirects output as UTF-16, with a byte-order mark.
    text = content.decode(detect_encoding(content), "replace")
    return _to_bearer_header(text, f"the token in {path}")


def _to_bearer_header(given: object, name: str) -> Bearer:
    return Bearer(f"Bearer {arguments.token(given, name)}")
