"""The admin API: reports a node's state to operators, and runs their commands.

    listener.py    the server on the operations port, and its cross-site checks
    operators.py   authentication in a secure cluster
    views.py       the routes that report state
    actions.py     the routes that change state
    health.py      the health checks
    metrics.py     the Prometheus metrics
    events.py      recent log events, in memory and as a stream
    traces.py      ``GET /admin/traces``
    otlp.py        exports spans to an OpenTelemetry collector

Invariant: no client request waits for anything in this package.
"""
