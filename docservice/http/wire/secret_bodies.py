"""The JSON bodies of the routes under /secrets. The OpenAPI description is generated from them."""

from datetime import datetime
from typing import Annotated, Final

import msgspec
from msgspec import UNSET, Meta, UnsetType

from docservice.http.wire.bodies import Content, Encoding, Subjects, TtlSeconds, UtcTimestampString
from kvnode.model.secrets import SecretStatus

PURPOSE_LENGTH_MAX: Final = 128

_Purpose = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=PURPOSE_LENGTH_MAX,
        description="What the secret is for. A ticket works only with the purpose of its create. "
        "The purpose is not encrypted with the content.",
        examples=["login"],
    ),
]
_Ticket = Annotated[str, Meta(description="Opens the secret, once. Never put it into a log.")]
_Handle = Annotated[str, Meta(description="Queries or withdraws the secret, but cannot open it.")]
_ExpiresAt = Annotated[
    datetime,
    Meta(
        tz=True,
        description="When the secret expires, if that is before the end of its TTL. If that time "
        "has passed, the result is 410.",
    ),
]
_Status = Annotated[
    SecretStatus,
    Meta(
        description="taken does not prove that the taker received the content. withdrawn (also by "
        "an erasure) and expired prove that nobody did. unknown may be any of the others."
    ),
]


class CreateSecretRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /secrets. It needs ttl_seconds, expires_at or both."""

    content: Content
    purpose: _Purpose
    ttl_seconds: TtlSeconds | UnsetType | None = UNSET
    expires_at: _ExpiresAt | UnsetType | None = UNSET
    encoding: Encoding | UnsetType | None = UNSET
    subjects: Subjects | UnsetType | None = UNSET


class TakeSecretRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /secrets/take."""

    ticket: _Ticket
    purpose: _Purpose


class SecretStatusRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /secrets/status: a handle, or a ticket with its purpose."""

    handle: _Handle | UnsetType | None = UNSET
    ticket: _Ticket | UnsetType | None = UNSET
    purpose: _Purpose | UnsetType | None = UNSET


class WithdrawSecretRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /secrets/withdraw."""

    handle: _Handle


class CreatedSecretResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A new secret. The server keeps neither the ticket nor the handle."""

    ticket: _Ticket
    handle: _Handle
    created_at: UtcTimestampString
    expires_at: UtcTimestampString
    home: Annotated[str, Meta(description="The region whose majority a take needs.")]


class TakenSecretResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A secret's content, which no other take gets."""

    content: str
    encoding: Encoding | UnsetType = UNSET
    created_at: UtcTimestampString
    expires_at: UtcTimestampString


class SecretStatusResponse(msgspec.Struct, frozen=True, kw_only=True):
    """What has become of a secret."""

    status: _Status
    created_at: UtcTimestampString
    expires_at: UtcTimestampString


class WithdrawalResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a withdrawal."""

    withdrawn: Annotated[
        bool, Meta(description="Whether this very request has erased the secret before any take.")
    ]
    status: _Status


class SubjectSecret(msgspec.Struct, frozen=True, kw_only=True):
    """A waiting secret of the subject. Only its ticket can open it."""

    purpose: str
    created_at: UtcTimestampString
    expires_at: UtcTimestampString
