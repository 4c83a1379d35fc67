"""Chooses the remedy to print for an error from boto3 or from an S3 server."""

from email.utils import mktime_tz, parsedate_tz
from typing import Final

from botocore import exceptions

from docservice.client.certificates import explain_certificate_error

#: Amazon S3 rejects a request whose timestamp differs from its own time by more than this.
_CLOCK_SKEW_MAX_S: Final = 15 * 60
_CLOCK_ADVICE: Final = "correct the clock of this machine or of the storage server"
_NETWORK_ADVICE: Final = "check the network and the storage server, and try again"
_ADVICE_BY_CODE: Final = {
    code: advice
    for codes, advice in {
        "RequestTimeTooSkewed": _CLOCK_ADVICE,
        "InvalidAccessKeyId SignatureDoesNotMatch": (
            "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        ),
        "ExpiredToken InvalidToken TokenRefreshRequired": (
            "renew the temporary credentials, including AWS_SESSION_TOKEN"
        ),
        "AccessDenied": (
            "check the credentials, and their permissions (see docs/reference/backup.md)"
        ),
        "AuthorizationHeaderMalformed IllegalLocationConstraintException PermanentRedirect": (
            "set AWS_DEFAULT_REGION to the bucket's region"
        ),
        "NoSuchBucket InvalidBucketName": "check the bucket's name and AWS_ENDPOINT_URL",
        "InvalidObjectState": (
            "restore the object from its archive storage class, and stop archiving this prefix"
        ),
        "BadDigest IncompleteBody RequestTimeout": _NETWORK_ADVICE,
        "SlowDown TooManyRequests": "try again later",
    }.items()
    for code in codes.split()
}
#: The first matching entry applies.
_ADVICE_BY_EXCEPTION: Final = (
    (exceptions.SSLError, "check the server's certificate, or set AWS_CA_BUNDLE to its CA's file"),
    (exceptions.ProxyConnectionError, "check HTTPS_PROXY, HTTP_PROXY and NO_PROXY"),
    (
        (exceptions.CredentialRetrievalError, exceptions.TokenRetrievalError, exceptions.SSOError),
        "check the source of the credentials, or log in again",
    ),
    ((exceptions.HTTPClientError, exceptions.IncompleteReadError), _NETWORK_ADVICE),
)


def advice_for_response(error: exceptions.ClientError, now_s: float) -> str:
    """Return the remedy for a server's error response. ``now_s`` is this machine's time."""
    metadata = error.response.get("ResponseMetadata", {})
    advice = _ADVICE_BY_CODE.get(error.response.get("Error", {}).get("Code", ""))
    if metadata.get("HTTPStatusCode", 0) >= 500:
        return advice or "check the storage server"
    # Not every server has an error code for a wrong clock.
    date = parsedate_tz(metadata.get("HTTPHeaders", {}).get("date", ""))
    skew_s = abs(mktime_tz(date) - now_s) if date else 0
    if skew_s > _CLOCK_SKEW_MAX_S:
        return f"{_CLOCK_ADVICE}, which differ by {skew_s / 60:,.0f} minutes"
    if error.operation_name.startswith("AssumeRole"):
        return "check the IAM role's name and trust policy"
    return advice or "check the bucket's settings and AWS_ENDPOINT_URL"


def advice_for_exception(error: Exception) -> str:
    """Return the remedy for a failure of boto3 that has no error response."""
    cause: BaseException | None = error if isinstance(error, exceptions.SSLError) else None
    while cause is not None:
        # The errors of verification, in ssl and in urllib3, are the only ValueErrors in the chain.
        if isinstance(cause, ValueError):
            problem = explain_certificate_error(cause, "set AWS_CA_BUNDLE to its CA's file")
            return f"the certificate {problem}"
        cause = cause.__cause__ or cause.__context__
    matching = (advice for kinds, advice in _ADVICE_BY_EXCEPTION if isinstance(error, kinds))
    return next(matching, "check the URL and AWS_ENDPOINT_URL")
