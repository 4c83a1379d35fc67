"""Keeps the keys of an identity provider up to date, without any request waiting for them.

Rules
-----
1. Keys are fetched every REFRESH_S, and soon after a fetch has failed, or a token has named an
   unknown key, for then the provider may have a new one. But PAUSE_S lie between two fetches,
   whatever clients send, or RETRY_S as long as there are no keys at all.
2. A fetch has a deadline, and reads at most KEYS_BYTES_MAX. Redirects are not followed, because the
   settings name the one address that is trusted.
3. If a fetch fails, the keys of before still count, however long the provider is away. A node has
   them on its disk, with the settings that they belong to, so they also count after a restart.
4. A start waits for the first fetch, but no longer than START_WITHIN_S. Without any keys, requests
   get 503 and not 401 (``kvnode.security.provider``), for their tokens may be right.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import aiohttp
import msgspec

from kvnode.log import Log
from kvnode.security.provider import IdentityProvider, UnusableKeys
from kvnode.topology.settings import AuthSettings

REFRESH_S: Final = 300.0
PAUSE_S: Final = 30.0
RETRY_S: Final = 5.0
FETCH_WITHIN_S: Final = 30.0
START_WITHIN_S: Final = 5.0
KEYS_BYTES_MAX: Final = 256 * 1024
#: The file in a node's directory that has the last keys.
KEPT: Final = "provider-keys.json"
_OK: Final = 200
_UNKNOWN_AUTHORITY: Final = (
    "its certificate is by no authority that is known here; SSL_CERT_FILE can name a file with it"
)

#: Returns what the provider publishes. Raises OSError, TimeoutError or aiohttp's errors.
Fetch = Callable[[], Awaitable[bytes]]


@asynccontextmanager
async def identity_provider(
    settings: AuthSettings,
    directory: Path,
    log: Log,
    disk: Path | None = None,
    fetch: Fetch | None = None,
) -> AsyncIterator[IdentityProvider | None]:
    """Give the provider of the settings, if there is one, and keep its keys up to date.

    Args:
        directory: A path in the settings may be relative to it.
        disk: The directory in which the keys are kept for the next start, if there is one.
        fetch: By default, gets the keys from where the settings say.
    """
    if not settings.jwks:
        yield None
        return
    if fetch is None and settings.jwks.startswith("https://"):
        fetch = partial(fetched, settings.jwks)
    elif fetch is None:
        fetch = partial(asyncio.to_thread, _read, directory / settings.jwks)
    keeper = _Keeper(settings, fetch, log, disk / KEPT if disk else None)
    task = asyncio.create_task(keeper.run(), name="provider-keys")
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(START_WITHIN_S):
                await keeper.asked.wait()
        if not keeper.provider.has_keys:
            keeper.recall()
        yield keeper.provider
    finally:
        task.cancel()
        await asyncio.wait([task])


async def fetched(url: str) -> bytes:
    """Get the keys from a server, through the proxy that HTTPS_PROXY names; see rule 2."""
    async with (
        aiohttp.ClientSession(trust_env=True) as session,
        session.get(url, allow_redirects=False) as response,
    ):
        if response.status != _OK:
            raise UnusableKeys(f"The server answers with status {response.status}.")
        body = bytearray()
        async for chunk in response.content.iter_any():
            body += chunk
            if len(body) > KEYS_BYTES_MAX:
                raise UnusableKeys(f"The answer is longer than {KEYS_BYTES_MAX:,} bytes.")
        return bytes(body)


def _read(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(KEYS_BYTES_MAX)


class _Kept(msgspec.Struct):
    """The file ``KEPT``: the settings to which the keys belong, and the keys as published."""

    jwks: str
    issuer: str
    published: bytes


class _Keeper:
    """Fetches the keys, and keeps the last ones on the disk."""

    def __init__(self, settings: AuthSettings, fetch: Fetch, log: Log, path: Path | None) -> None:
        self.provider = IdentityProvider(settings)
        self._settings = settings
        self._fetch = fetch
        self._log = log
        self._path = path
        self._written = b""
        self._missed = asyncio.Event()
        self.provider.on_unknown_key = self._missed.set
        #: Set when the first fetch has succeeded or failed.
        self.asked = asyncio.Event()
        #: What the log says about the last fetch, so that it says nothing twice.
        self._told: tuple[str, object] = "", None

    async def run(self) -> None:
        while True:
            self._missed.clear()
            await self._refresh()
            self.asked.set()
            await asyncio.sleep(PAUSE_S if self.provider.has_keys else RETRY_S)
            if not self.provider.trouble:
                with suppress(TimeoutError):
                    async with asyncio.timeout(REFRESH_S - PAUSE_S):
                        await self._missed.wait()

    async def _refresh(self) -> None:
        """Fetch the keys once; see rule 3."""
        try:
            async with asyncio.timeout(FETCH_WITHIN_S):
                published = await self._fetch()
            count = self.provider.use(published)
        except (aiohttp.ClientError, TimeoutError, OSError, UnusableKeys) as error:
            self.provider.trouble = reason = _reason(error)
            self._tell("provider.keys_missing", self._log.warning, reason=reason)
        else:
            self._tell("provider.keys_read", self._log.info, count=count)
            self._keep(published)

    def recall(self) -> None:
        """Use the keys that the disk has from before. Those of other settings don't count."""
        if self._path is None or not self._path.exists():
            return
        trouble, settings = self.provider.trouble, self._settings
        try:
            kept = msgspec.json.decode(self._path.read_bytes(), type=_Kept)
            if (kept.jwks, kept.issuer) != (settings.jwks, settings.issuer):
                raise UnusableKeys(f"{self._path} has the keys of another provider.")  # noqa: TRY301
            count = self.provider.use(kept.published)
        except (OSError, UnusableKeys, msgspec.MsgspecError) as error:
            self._log.warning("provider.keys_not_recalled", reason=str(error))
        else:
            self.provider.trouble = trouble
            self._log.info("provider.keys_recalled", source=settings.jwks, count=count)

    def _keep(self, published: bytes) -> None:
        if self._path is None or published == self._written:
            return
        kept = _Kept(self._settings.jwks, self._settings.issuer, published)
        draft = self._path.with_suffix(".draft")
        try:
            draft.write_bytes(msgspec.json.encode(kept))
            draft.replace(self._path)
        except OSError as error:
            self._log.warning("provider.keys_not_kept", reason=str(error))
        self._written = published

    def _tell(self, event: str, log: Callable[..., object], **fields: object) -> None:
        if (event, fields) != self._told:
            self._told = event, fields
            log(event, source=self._settings.jwks, **fields)


def _reason(error: Exception) -> str:
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return _UNKNOWN_AUTHORITY
    if isinstance(error, TimeoutError):
        return f"no answer within {FETCH_WITHIN_S:g} s"
    return str(error) or type(error).__name__
