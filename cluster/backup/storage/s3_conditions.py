"""Finds out which conditional writes an S3 server supports, by trying them on a real object.

Servers differ. Some ignore a condition, some reject the header, and some accept an ETag only
without its quotes. A missing object shows none of that, because MinIO ignores If-Match only there.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, Literal, NamedTuple

from botocore.exceptions import ClientError

#: A condition is unsupported or has failed, as it also does for a retry after a lost response.
_REJECTED_STATUSES: Final = (400, 404, 409, 412, 501)
_WRONG_ETAG: Final = f'"{"0" * 32}"'


class Conditions(NamedTuple):
    """The conditional writes of a server. The defaults are those of Amazon S3."""

    accepts_if_none_match: bool = True
    #: The form in which If-Match accepts the right ETag; None if it accepts neither.
    etag_form: Literal["quoted", "bare"] | None = "quoted"
    #: Whether If-Match also rejects a wrong ETag.
    enforces_if_match: bool = True

    def to_create(self) -> dict[str, str]:
        """Return the arguments with which ``put_object`` replaces no object."""
        return {"IfNoneMatch": "*"} if self.accepts_if_none_match else {}

    def to_replace(self, etag: str | None) -> dict[str, str]:
        """Return the arguments with which ``put_object`` replaces only this version."""
        if not (etag and self.etag_form):
            return {}
        return {"IfMatch": etag.strip('"') if self.etag_form == "bare" else etag}


def is_rejected_condition(error: ClientError) -> bool:
    return error.response.get("ResponseMetadata", {}).get("HTTPStatusCode") in _REJECTED_STATUSES


def was_retried(error: ClientError) -> bool:
    return bool(error.response.get("ResponseMetadata", {}).get("RetryAttempts"))


def probe_conditions(put: Callable[..., Mapping[str, Any]]) -> Conditions:
    """Try each condition with ``put``, which writes one new object. Raises boto3's errors."""

    def attempt(condition: Mapping[str, str]) -> Mapping[str, Any] | None:
        try:
            return put(**condition)
        except ClientError as error:
            # The rejection of a retry proves nothing, because the first attempt may have worked.
            if not is_rejected_condition(error) or was_retried(error):
                raise
            return None

    created = attempt(Conditions().to_create())
    etag = (put() if created is None else created).get("ETag")
    found = Conditions(accepts_if_none_match=created is not None)
    for conditions in (found, found._replace(etag_form="bare")) if etag else ():
        if attempt(conditions.to_replace(etag)) is not None:
            is_enforced = attempt(conditions.to_replace(_WRONG_ETAG)) is None
            return conditions._replace(enforces_if_match=is_enforced)
    # A server that now rejects every write, as for an expired token, says nothing about conditions.
    put()
    return found._replace(etag_form=None, enforces_if_match=False)
