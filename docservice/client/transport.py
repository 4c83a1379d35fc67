"""Sends one request to one server, over aiohttp.

A firewall that is restarted forgets connections, and drops what comes on them without a word. Each
try on such a connection would wait for its whole time, and a client can have more of them than a
request has tries. So the system probes idle connections, and closes the dead ones.
"""

import socket
import ssl
from collections.abc import Mapping
from inspect import signature
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import aiohttp

from docservice.client.arguments import without_password, wrong
from docservice.client.errors import NoAnswer, Untrusted
from docservice.client.wire import Answer, Request

#: Probes begin after a second and are sent each second; after two without an answer it is closed.
#: Systems have these options by different names, or lack them.
_PROBES: Final = {"TCP_KEEPIDLE": 1, "TCP_KEEPALIVE": 1, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 2}
#: aiohttp warns about a longer body unless it is a stream.
_RAW_BYTES_MAX: Final = 2**20


class HttpTransport:
    """Sends requests over HTTP/1.1, and keeps its connections open."""

    def __init__(self, connections_max: int, trust: ssl.SSLContext | None = None) -> None:
        tracing = aiohttp.TraceConfig()
        tracing.on_request_headers_sent.append(_note_sent)
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(
                limit=0, limit_per_host=connections_max, ssl=trust or True, **_probes()
            ),
            cookie_jar=aiohttp.DummyCookieJar(),
            trace_configs=[tracing],
        )

    async def send(
        self, url: str, request: Request, headers: Mapping[str, str], timeout_s: float
    ) -> Answer:
        """Send a request to the server at ``url``. Raises NoAnswer."""
        sent: list[bool] = []
        server, data = without_password(url), request.body
        try:
            async with self._session.request(
                request.method,
                url + request.target,
                data=BytesIO(data) if data and len(data) > _RAW_BYTES_MAX else data,
                headers=headers,
                timeout=aiohttp.ClientTimeout(total=timeout_s, connect=request.connect_timeout_s),
                allow_redirects=False,
                trace_request_ctx=sent,
            ) as response:
                body = await response.read()
                found = {name.lower(): value for name, value in response.headers.items()}
                return Answer(response.status, found, body)
        except aiohttp.ClientConnectorCertificateError as error:
            reason = getattr(error.certificate_error, "verify_message", "") or error
            raise Untrusted(
                f"{server} shows a certificate that is not believed: {reason}; pass that of the "
                "cluster's authority as ca=, and call the server by a name that it has",
                "not_applied",
            ) from error
        except aiohttp.ClientConnectorError as error:
            remedy = ""
            if isinstance(error, aiohttp.ClientConnectorSSLError):
                remedy = "; if it has no TLS, write http://"
            raise NoAnswer(f"{server} can't be reached: {error}{remedy}", "not_applied") from error
        except TimeoutError as error:
            late = f"within {timeout_s:.3g} s"
            if not sent:
                late = f"within {request.connect_timeout_s or timeout_s:.3g} s"
                # There was no connection, for example because the machine is off.
                detail = f"{server} can't be reached: no connection {late}"
                raise NoAnswer(detail, "not_applied") from error
            raise NoAnswer(f"{server} gave no answer {late}", "unknown") from error
        except aiohttp.ClientError as error:
            raise NoAnswer(f"{server} hung up: {error}", "unknown") from error

    async def close(self) -> None:
        await self._session.close()


def _probes() -> dict[str, Any]:
    """Return the argument that has connections probed. Versions of aiohttp before 3.12 lack it."""
    known = "socket_factory" in signature(aiohttp.TCPConnector).parameters
    return {"socket_factory": probed_socket} if known else {}


def probed_socket(address: tuple[Any, ...]) -> socket.socket:
    """Make a socket for an address from ``getaddrinfo`` that the system probes when it is idle."""
    made = socket.socket(*address[:3])
    made.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _PROBES.items():
        option = getattr(socket, name, None)
        if option is not None:
            made.setsockopt(socket.IPPROTO_TCP, option, value)
    return made


def trust_from(ca: object) -> ssl.SSLContext | None:
    """Check whose certificates a caller believes. Raises TypeError, ValueError."""
    if ca is None or isinstance(ca, ssl.SSLContext):
        return ca
    if not isinstance(ca, str | Path):
        raise wrong(ca, "ca", "the path of a file or an ssl.SSLContext")
    try:
        return ssl.create_default_context(cafile=Path(ca))
    except ssl.SSLError as error:
        msg = f"ca is the file {ca}, which has no certificate that begins with -----BEGIN"
        raise ValueError(msg) from error
    except OSError as error:
        raise ValueError(f"ca is the file {ca}, which can't be read: {error.strerror}") from error


async def _note_sent(
    _: aiohttp.ClientSession, context: SimpleNamespace, __: aiohttp.TraceRequestHeadersSentParams
) -> None:
    context.trace_request_ctx.append(True)
