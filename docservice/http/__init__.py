"""Serves the document API over HTTP.

    endpoints.py       the table, with one row for each route and method
    application.py     routes a request, and checks its token, scope and quota
    api.py             the pipeline: all other steps that endpoints share
    handlers/          one coroutine for each endpoint
    wire/              parses requests, and formats responses
    server/            the HTTP server, which knows nothing about documents
    logged.py          writes every request to the access log, if that is on
    localreads.py      the fast path of reads          traces.py         which requests are traced
    serving.py         builds and starts the listener  providerkeys.py   identity provider keys
    pages.py           the pages at /docs              openapi/          the OpenAPI description

Modules here only parse a request, call ``docservice.service``, or format the response. The service
decides who may do what, and what happens to a document.
"""
