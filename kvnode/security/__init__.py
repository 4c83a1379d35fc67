"""Authentication in a secure cluster: TLS certificates and bearer tokens.

    identity.py       the identity and addresses that a certificate asserts
    peer_certificates.py  the addresses and dates in the certificate that a peer has shown
    authority.py      the cluster's certificate authority
    trust.py          the trusted CAs and signing secrets, and the phases of their rotation
    contexts.py       the TLS contexts for each kind of connection
    certificates.py   a process's certificates: expiry warnings, reloading and renewal
    listener.py       accepts TLS connections, and reports why a handshake failed
    hosts.py          the Host check of listeners without authentication
    tokens.py         the cluster's own tokens, and the claims that all tokens have
    provider.py       the tokens of an identity provider

``kvnode.config.nodefile`` stores certificates and keys in node and operator files. A cluster
without them has no authentication, and listens on loopback.

Invariant: a peer's identity comes from its certificate, never from its address or from the name
that it sends.
"""
