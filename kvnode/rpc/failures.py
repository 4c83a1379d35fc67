"""Converts a coordinator's errors into error responses, and back."""

from typing import Final, cast

import msgspec

from kvnode.errors import (
    DiskLow,
    HomeUnavailable,
    IdempotencyKeyDeleted,
    IdempotencyKeyReused,
    NotActiveMember,
    Overloaded,
    ReadTimeout,
    RejectedByRegion,
    ShortOfMemory,
    StoreError,
    Unavailable,
    UpgradeNotFinalized,
    WriteTimeout,
)
from kvnode.model.endings import Cause
from kvnode.rpc.connection import FailureCode, RpcFailure

#: Error classes whose constructor takes only a message, by their RPC error code.
_MESSAGE_ONLY_ERRORS_BY_CODE: Final = {
    error.code: error
    for error in (
        DiskLow,
        IdempotencyKeyReused,
        Overloaded,
        ShortOfMemory,
        UpgradeNotFinalized,
    )
}
#: Error classes that also carry acknowledgement counts, by their RPC error code.
_QUORUM_ERRORS_BY_CODE: Final = {
    error.code: error for error in (HomeUnavailable, ReadTimeout, Unavailable, WriteTimeout)
}


def error_response_fields(error: StoreError) -> tuple[FailureCode, str, list[int]]:
    """Return the code, the message and the further fields of an error response."""
    counts = (error.acked, error.required) if isinstance(error, Unavailable) else (0, 0)
    code = error.rpc_code if isinstance(error, NotActiveMember) else error.code
    tombstone = error.tombstone_fields if isinstance(error, IdempotencyKeyDeleted) else ()
    same_region = [1] if isinstance(error, RejectedByRegion) else []
    return cast("FailureCode", code), str(error), [*counts, *tombstone, *same_region]


def to_store_error(lost: RpcFailure) -> StoreError:
    error_class = _MESSAGE_ONLY_ERRORS_BY_CODE.get(lost.code)
    if error_class is not None:
        return error_class(lost.detail)
    if lost.code == IdempotencyKeyDeleted.code:
        return IdempotencyKeyDeleted(lost.detail, _tombstone_fields(lost))
    acked, required, same_region = (*lost.acked_and_required_counts, 0, 0, 0)[:3]
    if lost.code == Unavailable.code and same_region == 1:
        return RejectedByRegion(lost.detail, acked=acked, required=required)
    return _QUORUM_ERRORS_BY_CODE.get(lost.code, Unavailable)(
        lost.detail, acked=acked, required=required
    )


def _tombstone_fields(lost: RpcFailure) -> tuple[int, ...]:
    """Return the tombstone that follows a failure's counts."""
    fields = lost.acked_and_required_counts[2:]
    try:
        own = msgspec.convert(fields[:6], tuple[int, int, bool, int, int, int])
        return (*own, *msgspec.convert(fields[6:], tuple[Cause, int])) if fields[6:] else own
    except msgspec.ValidationError:
        return ()
