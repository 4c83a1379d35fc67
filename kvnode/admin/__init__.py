"""Serves the operations port: health checks, the admin API, metrics and the web console.

The types of the responses, and the diagnosis of a cluster, are in ``kvnode.views``.

    listener.py    the HTTP server, and its cross-site checks
    operators.py   authentication in a secure cluster
    access_trails.py  what the access log records of each route
    actions.py     the handler of each route, and the actions on nodes and regions
    reports.py     the routes that report state
    access.py      the routes for tokens, quotas, addresses and certificates
    credentials.py the routes that rotate the CA and the signing secret
    token_usage.py the tokens that were used recently
    recovery.py    the route that recovers a deleted document
    recovery_search.py, period_recovery.py  the routes that find and recover a period's deletes
    settings.py    the route that changes settings
    lookup.py      the route that searches all nodes for a document
    document_erasure.py  the route that erases a document
    erasure_routes.py    the routes that erase sets, subjects and tenants
    restoring.py   the routes that work while ``stele serve`` restores a backup
    health.py      the health checks
    substitutes.py whether a node with a sick disk leaves its requests to a peer
    events.py      recent log events, in memory and as a stream
    traces.py      ``GET /admin/traces``
    otlp.py        exports spans to an OpenTelemetry collector
    metrics/       the Prometheus metrics
    console/       the web console at ``/ui``

Invariant: no client request waits for anything in this package.
"""
