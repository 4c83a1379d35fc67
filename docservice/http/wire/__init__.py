"""Parses the parts of a request, and formats responses.

    routes.py          the route of a path             targets.py        ids and keys in requests
    headers.py         headers and the query string    inputs.py         rejects unknown ones
    credentials.py     bearer tokens, client addresses cors.py           cross-origin requests
    conditions.py      preconditions                   ranges.py         parts of an object
    bodies.py          request and response bodies     digests.py        verifies a request's body
    secret_bodies.py   those of secrets                subject_bodies.py those of a subject's pages
    diagnostics.py     why a body was rejected         times.py          times in responses
    replies.py         responses as bytes              problems.py       every error response
    routing.py         tells clients which partitions this node serves

Nothing here reads or writes a document.
"""
