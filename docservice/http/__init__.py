"""Serves the document API over HTTP.

    server/            the HTTP server, which knows nothing about documents
    serving.py         composes and starts everything  application.py    what the server calls
    traces.py          which requests are traced       cors.py           web pages of other origins
    api.py             routes a request                bulk.py           many operations at once
    objects.py         raw content at /objects/KEY
    headers.py         headers and the query string    conditions.py     preconditions
    credentials.py     bearer tokens, client addresses providerkeys.py   keys of other issuers
    bodies.py          request and response bodies     diagnostics.py    why a body was rejected
    replies.py         responses as bytes              problems.py       every error response
    pages.py           describes the API to people     openapi.py        and to programs

The rule: a module here reads a request, makes one call to ``docservice.service``, or formats the
response. Who may do what, and what happens to a document, is decided there.
"""
