"""Refreshes an identity provider's signing keys in the background, so that no request waits.

Rules
-----
1. Keys are fetched every REFRESH_INTERVAL_S. They are fetched sooner after a failed fetch, or when
   a token names an unknown key, because the provider may have rotated its keys. Fetches are at
   least FETCH_INTERVAL_MIN_S apart, so clients can't trigger a flood of them. While there are no
   keys at all, the interval is RETRY_INTERVAL_S.
2. A fetch has a deadline, and reads at most KEY_SET_BYTES_MAX. Redirects are not followed, because
   the settings name the one address that is trusted.
3. If a fetch fails, the previous keys stay valid, however long the provider is unavailable. A node
   caches them on disk together with the provider's settings, so they also survive a restart.
4. Start-up waits for the first fetch, but no longer than FIRST_FETCH_TIMEOUT_S. Without any keys,
   requests get 503 instead of 401 (``kvnode.security.provider``), as their tokens may be valid.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import aiohttp
import msgspec

from docservice.client.certificates import explain_certificate_error
from kvnode.runtime.log import Log
from kvnode.runtime.paths import exists
from kvnode.security.provider import IdentityProvider, UnusableKeySet
from kvnode.topology.settings import AuthSettings

REFRESH_INTERVAL_S: Final = 300.0
FETCH_INTERVAL_MIN_S: Final = 30.0
#: The time between fetches while no keys are available at all.
RETRY_INTERVAL_S: Final = 5.0
FETCH_TIMEOUT_S: Final = 30.0
FIRST_FETCH_TIMEOUT_S: Final = 5.0
KEY_SET_BYTES_MAX: Final = 256 * 1024
#: The file in a node's data directory that caches the most recently fetched signing keys.
CACHE_FILE: Final = "provider-keys.json"
_HTTP_OK: Final = 200
_UNKNOWN_CA_ADVICE: Final = "set SSL_CERT_FILE to the authority's certificate"

#: Returns the provider's key set (JWKS). Raises OSError, TimeoutError or aiohttp's errors.
KeySetFetcher = Callable[[], Awaitable[bytes]]


@asynccontextmanager
async def open_identity_provider(
    settings: AuthSettings,
    directory: Path,
    log: Log,
    disk: Path | None = None,
    fetch: KeySetFetcher | None = None,
) -> AsyncIterator[IdentityProvider | None]:
    """Yield the configured identity provider, and refresh its signing keys in the background.

    Yields None if no provider is configured.

    Args:
        directory: The directory against which a relative path to the key file is resolved.
        disk: The directory in which the keys are cached for the next start, if any.
        fetch: Fetches the keys. By default it reads the URL or file in the settings.
    """
    if not settings.jwks:
        yield None
        return
    if fetch is None and settings.jwks.startswith("https://"):
        fetch = partial(download_keys, settings.jwks)
    elif fetch is None:
        fetch = partial(asyncio.to_thread, _read_key_file, directory / settings.jwks)
    refresher = _KeyRefresher(settings, fetch, log, disk / CACHE_FILE if disk else None)
    task = asyncio.create_task(refresher.run(), name="provider-keys")
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(FIRST_FETCH_TIMEOUT_S):
                await refresher.first_fetch_done.wait()
        if not refresher.provider.has_keys:
            refresher.load_cached_keys()
        yield refresher.provider
    finally:
        task.cancel()
        await asyncio.wait([task])


async def download_keys(url: str) -> bytes:
    """Download a key set without following redirects, through HTTPS_PROXY if that is set."""
    async with (
        aiohttp.ClientSession(trust_env=True) as session,
        session.get(url, allow_redirects=False) as response,
    ):
        if response.status != _HTTP_OK:
            raise UnusableKeySet(
                f"The identity provider responded with status {response.status} instead of sending "
                "its signing keys."
            )
        body = bytearray()
        async for chunk in response.content.iter_any():
            body += chunk
            if len(body) > KEY_SET_BYTES_MAX:
                raise UnusableKeySet(
                    f"The identity provider's key set (JWKS) is larger than {KEY_SET_BYTES_MAX:,} "
                    "bytes."
                )
        return bytes(body)


def _read_key_file(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(KEY_SET_BYTES_MAX)


class _CachedKeys(msgspec.Struct):
    """The content of the cache file: the provider's settings, and its keys as published."""

    #: The URL or path from which the key set (JWKS) was fetched.
    jwks: str
    issuer: str
    #: The key set, exactly as it was fetched.
    published: bytes


class _KeyRefresher:
    """Fetches an identity provider's keys periodically, and caches them on disk."""

    def __init__(
        self, settings: AuthSettings, fetch: KeySetFetcher, log: Log, path: Path | None
    ) -> None:
        self.provider = IdentityProvider(settings)
        self._settings = settings
        self._fetch_keys = fetch
        self._log = log
        self._cache_path = path
        self._saved_key_set = b""
        self._unknown_key_seen = asyncio.Event()
        self.provider.on_unknown_key = self._unknown_key_seen.set
        #: Set when the first fetch has succeeded or failed.
        self.first_fetch_done = asyncio.Event()
        #: The last event that was logged, so that it is not repeated for every fetch.
        self._last_logged_event: tuple[str, object] = "", None

    async def run(self) -> None:
        while True:
            self._unknown_key_seen.clear()
            await self._refresh()
            self.first_fetch_done.set()
            await asyncio.sleep(
                FETCH_INTERVAL_MIN_S if self.provider.has_keys else RETRY_INTERVAL_S
            )
            if not self.provider.fetch_error:
                with suppress(TimeoutError):
                    async with asyncio.timeout(REFRESH_INTERVAL_S - FETCH_INTERVAL_MIN_S):
                        await self._unknown_key_seen.wait()

    async def _refresh(self) -> None:
        """Fetch the keys once. After a failure, the previous keys stay in use."""
        try:
            async with asyncio.timeout(FETCH_TIMEOUT_S):
                published = await self._fetch_keys()
            count = self.provider.load_key_set(published)
        except (aiohttp.ClientError, TimeoutError, OSError, UnusableKeySet) as error:
            self.provider.fetch_error = reason = _failure_reason(error)
            self._log_unless_repeated("provider.keys_missing", self._log.warning, reason=reason)
        else:
            self._log_unless_repeated("provider.keys_read", self._log.info, count=count)
            self._save_keys_to_cache(published)

    def load_cached_keys(self) -> None:
        """Use the keys that are cached on disk, unless they belong to another provider."""
        if self._cache_path is None or not exists(self._cache_path):
            return
        trouble, settings = self.provider.fetch_error, self._settings
        try:
            cached = msgspec.json.decode(self._cache_path.read_bytes(), type=_CachedKeys)
            if (cached.jwks, cached.issuer) != (settings.jwks, settings.issuer):
                raise UnusableKeySet(  # noqa: TRY301
                    f"The signing keys cached in {self._cache_path} are from another provider."
                )
            count = self.provider.load_key_set(cached.published)
        except (OSError, UnusableKeySet, msgspec.MsgspecError) as error:
            self._log.warning("provider.keys_not_recalled", reason=str(error))
        else:
            self.provider.fetch_error = trouble
            self._log.info("provider.keys_recalled", source=settings.jwks, count=count)

    def _save_keys_to_cache(self, published: bytes) -> None:
        if self._cache_path is None or published == self._saved_key_set:
            return
        cached = _CachedKeys(self._settings.jwks, self._settings.issuer, published)
        draft = self._cache_path.with_suffix(".draft")
        try:
            draft.write_bytes(msgspec.json.encode(cached))
            draft.replace(self._cache_path)
        except OSError as error:
            self._log.warning("provider.keys_not_kept", reason=str(error))
        self._saved_key_set = published

    def _log_unless_repeated(
        self, event: str, log: Callable[..., object], **fields: object
    ) -> None:
        if (event, fields) != self._last_logged_event:
            self._last_logged_event = event, fields
            log(event, source=self._settings.jwks, **fields)


def _failure_reason(error: Exception) -> str:
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        problem = explain_certificate_error(error.certificate_error, _UNKNOWN_CA_ADVICE)
        # The host may be a proxy.
        return f"the certificate of {error.host} {problem}"
    if isinstance(error, TimeoutError):
        return f"no response within {FETCH_TIMEOUT_S:g} s"
    return str(error) or type(error).__name__
