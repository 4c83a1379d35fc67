"""Serves the document API over HTTP.

    server/            the HTTP server, which knows nothing about documents
    serving.py         builds and starts the listener  application.py    the steps of every request
    traces.py          which requests are traced       cors.py           cross-origin requests
    api.py             routes a request                bulk.py           many operations at once
    objects.py         raw content at /objects/KEY     localreads.py     the fast path of reads
    creates.py         POST /documents                 erasures.py       erasing a subject
    key_hashes.py      POST /keys/hash                 inputs.py         what each route accepts
    deletes.py         deletes and takes               times.py          times in responses
    secrets.py         the routes under /secrets       secret_bodies.py  their bodies
    logged.py          writes every request to the access log, if that is on
    subject_documents.py  POST /subjects/documents
    routing.py         tells clients which partitions this node serves
    headers.py         headers and the query string    conditions.py     preconditions
    credentials.py     bearer tokens, client addresses providerkeys.py   identity provider keys
    ranges.py          parts of an object              digests.py        verifies a request's body
    bodies.py          request and response bodies     diagnostics.py    why a body was rejected
    replies.py         responses as bytes              problems.py       every error response
    pages.py           the pages at /docs              openapi.py        the OpenAPI description

Modules here only parse a request, call ``docservice.service``, or format the response. The service
decides who may do what, and what happens to a document.
"""
