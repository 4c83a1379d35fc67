"""Finds a request's bearer token and its client's address, and formats WWW-Authenticate.

``X-Forwarded-For`` is trusted only from the addresses in ``http.trusted_proxies``. Each of these
load balancers appends the address of its own peer. The client is therefore the last address in the
header that is not a trusted proxy. Earlier addresses may be forged.

Many tools can send only a user name and a password, so the token is also accepted as the password
of Basic authentication. The challenge is always Bearer. After a Basic challenge, a browser would
cache the token, and add it to requests that other sites cause.

Sources: RFC 6750 (bearer tokens; section 3 for WWW-Authenticate), RFC 7617 (Basic).
"""

from binascii import a2b_base64
from collections.abc import Iterable
from ipaddress import ip_address, ip_network
from typing import Final

from docservice.authentication import ScopeMissing, TokenMissing, Unauthorized
from docservice.http.server.messages import REPEATED_HEADER_SEPARATOR, Headers, HttpExchange
from docservice.http.wire.headers import AUTHORIZATION, FORWARDED_FOR, first_header_value

_WWW_AUTHENTICATE_BEARER: Final = 'WWW-Authenticate: Bearer realm="stele"'


def bearer_token(headers: Headers) -> str:
    """Return the token, or an empty string if the request has none."""
    value = headers.get(AUTHORIZATION, "")
    if value[:7] == "Bearer " and REPEATED_HEADER_SEPARATOR not in value:
        return value[7:].strip()
    scheme, _, token = first_header_value(value).partition(" ")
    if scheme.lower() == "bearer":
        return token.strip()
    return _basic_password(token.strip()) if scheme.lower() == "basic" else ""


def _basic_password(credentials: str) -> str:
    """Return the password in Basic credentials, or an empty string if they are malformed."""
    try:
        user_and_password = a2b_base64(credentials, strict_mode=True)
    except ValueError:
        return ""
    return user_and_password.partition(b":")[2].decode("latin-1").strip()


def www_authenticate_header(error: Exception) -> str:
    """Return the WWW-Authenticate line for an error, or an empty string if it needs none."""
    if isinstance(error, TokenMissing):
        # RFC 6750 recommends no error code if no token was sent.
        return f"{_WWW_AUTHENTICATE_BEARER}\r\n"
    if isinstance(error, Unauthorized):
        return f'{_WWW_AUTHENTICATE_BEARER}, error="invalid_token", error_description="{error}"\r\n'
    if isinstance(error, ScopeMissing):
        return f'{_WWW_AUTHENTICATE_BEARER}, error="insufficient_scope", scope="{error.scope}"\r\n'
    return ""


class TrustedProxies:
    """The networks of the load balancers whose X-Forwarded-For is trusted."""

    def __init__(self, networks: Iterable[str]) -> None:
        self._networks = tuple(ip_network(network, strict=False) for network in networks)

    def client_address(self, exchange: HttpExchange) -> str:
        """Return the client's IP address, using X-Forwarded-For if the peer is a trusted proxy."""
        forwarded = exchange.request.headers.get(FORWARDED_FOR, "")
        return self.resolve(exchange.client_address(), forwarded)

    def resolve(self, peer: str, forwarded: str) -> str:
        """Return the client's IP address, given the peer's and the value of X-Forwarded-For."""
        address = peer
        for earlier in reversed(forwarded.replace(REPEATED_HEADER_SEPARATOR, ",").split(",")):
            if not address or not self._is_proxy(address):
                break
            try:
                address = str(ip_address(earlier.strip()))
            except ValueError:
                break
        return address

    def _is_proxy(self, address: str) -> bool:
        if not self._networks:
            return False
        parsed = ip_address(address)
        # A listener for both families sees IPv4 addresses mapped into IPv6.
        unmapped = getattr(parsed, "ipv4_mapped", None) or parsed
        return any(unmapped in network for network in self._networks)
