"""Decides which application tokens to issue and revoke, so that they match the `tokens` value.

Rules
-----
1. An application's rights are recorded before a token is issued. When a recorded right is removed
   from the values, all tokens of that application are revoked.
2. Renewing a token or adding rights revokes nothing, so applications keep working until they read
   the new token.
3. Tokens whose names were never in the values are not changed.
"""

import base64
import json
from collections.abc import Iterable, Mapping
from enum import Enum, auto
from typing import Any, Final, NamedTuple

#: The longest lifetime that Stele allows.
LIFETIME_DAYS: Final = 400
_RENEW_AFTER_S: Final = 30 * 86_400

#: Pairs of a tenant and a scope, written as TENANT/SCOPE.
Rights = frozenset[str]


class Token(NamedTuple):
    """The claims of an application's current token."""

    rights: Rights
    issued_s: int


class Change(Enum):
    """A change to an application's tokens."""

    #: Revoke the name's tokens, then record that it has no rights.
    REVOKE = auto()
    #: Record the wanted rights, then issue a token with them.
    ISSUE = auto()


def rights_of(grant: Mapping[str, Any]) -> Rights:
    """Return the rights of an entry of the `tokens` value, or of `stele token list`."""
    return _rights(grant.get("tenant", ""), grant["allow"])


def _rights(tenant: str, scopes: Iterable[str]) -> Rights:
    return frozenset(f"{tenant}/{scope}" for scope in scopes)


def read_token(secret: Mapping[str, str], cluster_id: str, authority: str) -> Token | None:
    """Return the token in an application's Secret; None if there is none for this cluster."""
    try:
        payload = secret["token"].split(".")[1]
        claims = json.loads(base64.urlsafe_b64decode(payload + "=="))
        if claims["iss"] != f"stele:{cluster_id}" or secret["ca.crt"] != authority:
            return None
        return Token(_rights(claims.get("tenant", ""), claims["scope"].split()), claims["iat"])
    except LookupError, TypeError, ValueError:
        return None


def changes_for(
    wanted: Rights, granted: Rights, token: Token | None, *, revoked_s: float, now_s: float
) -> list[Change]:
    """Return the changes for one application, in order.

    Args:
        wanted: The application's rights in the values; empty if it was removed.
        granted: The rights that its unrevoked tokens may have.
        token: The token in its Secret.
        revoked_s: Tokens issued at or before this time have been revoked.
    """
    # The record may lack this token's rights, for example in a restored copy of the Secret.
    in_use = token.rights if token is not None and token.issued_s > revoked_s else frozenset()
    if not (granted | in_use) <= wanted:
        return [Change.REVOKE, Change.ISSUE] if wanted else [Change.REVOKE]
    is_current = (
        token is not None
        and token.rights == granted == wanted
        and token.issued_s > max(revoked_s, now_s - _RENEW_AFTER_S)
    )
    return [] if is_current or not wanted else [Change.ISSUE]
