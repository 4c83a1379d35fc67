"""Explains why a server's TLS certificate failed verification, and chooses the remedy."""

from typing import Final

#: OpenSSL's verification errors (X509_V_ERR_...). The first two may concern a CA's certificate.
_NOT_YET_VALID: Final = 9
_EXPIRED: Final = 10
_OTHER_HOST: Final = (62, 64)
#: A missing issuer, a signature of another CA with the same name, or a self-signed certificate.
_UNKNOWN_AUTHORITY: Final = (2, 7, 18, 19, 20, 21)


def explain_certificate_error(error: BaseException, how_to_trust: str) -> str:
    """Return the problem and its remedy, as a phrase that follows the words "the certificate".

    Args:
        error: An ``ssl.SSLCertVerificationError``, or urllib3's ``CertificateError``.
        how_to_trust: The remedy for an unknown authority, which differs from program to program.
    """
    code = getattr(error, "verify_code", None)
    reason = str(getattr(error, "verify_message", "") or error).rstrip(".")
    if code == _EXPIRED:
        return "has expired; renew it or its CA's certificate, or correct this machine's clock"
    if code == _NOT_YET_VALID:
        return "is not valid yet; correct the clock of this machine or of the one that issued it"
    # urllib3 checks the host name itself, and raises an error of its own.
    if code in _OTHER_HOST or type(error).__name__ == "CertificateError":
        return f"is for another host ({reason}); use a host name that the certificate lists"
    if code in _UNKNOWN_AUTHORITY:
        return f"is from an unknown authority ({reason}); {how_to_trust}"
    return f"is not valid ({reason}); replace it on the server"
