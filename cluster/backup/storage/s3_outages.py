"""Keeps retrying a request during a brief outage of an S3 server.

boto3 limits its retries by their number, and all four attempts can fail within half a second.
"""

from http import HTTPStatus
from time import monotonic
from typing import Any, Final

from botocore import exceptions

#: The server may also be mistyped, and a start waits only 10 s for its target.
_FIRST_CONTACT_S: Final = 8.0
_OUTAGE_S: Final = 20.0
#: Some servers accept one write a second to a key.
_PAUSE_S: Final = 1.0
_TRANSIENT_STATUSES: Final = (
    HTTPStatus.TOO_MANY_REQUESTS,
    HTTPStatus.INTERNAL_SERVER_ERROR,
    HTTPStatus.BAD_GATEWAY,
    HTTPStatus.SERVICE_UNAVAILABLE,
    HTTPStatus.GATEWAY_TIMEOUT,
)


class OutageRetries:
    """Handles the event ``needs-retry`` of one client. boto3's own pause takes precedence."""

    def __init__(self) -> None:
        self._has_responded = False

    def pause_s(
        self,
        request_dict: dict[str, Any],
        response: tuple[Any, object] | None,
        caught_exception: Exception | None,
        **_: object,
    ) -> float | None:
        """Return the time until the next attempt, or None if there should be none."""
        if response is not None and response[0].status_code not in _TRANSIENT_STATUSES:
            self._has_responded = True
            return None
        if response is None and not _is_transient(caught_exception):
            return None
        failed_s = request_dict["context"].setdefault("stele_first_failure_s", monotonic())
        limit_s = _OUTAGE_S if self._has_responded else _FIRST_CONTACT_S
        return _PAUSE_S if monotonic() - failed_s < limit_s else None


def _is_transient(error: Exception | None) -> bool:
    is_network = isinstance(error, exceptions.ConnectionError | exceptions.HTTPClientError)
    return is_network and not isinstance(error, exceptions.SSLError)
