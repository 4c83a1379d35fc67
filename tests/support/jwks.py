"""Signs tokens with any key, as an identity provider or a forger would."""

import jwt


def signed_with(key, algorithm, claims, headers):
    """Return a token. The key is None for the algorithm "none"."""
    if key is not None:
        key = jwt.PyJWK(jwt.get_algorithm_by_name(algorithm).to_jwk(key, as_dict=True), algorithm)
    return jwt.encode(claims, key, algorithm, headers=headers)
