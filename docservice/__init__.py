"""The document API. It is stateless, and works over any ``kvnode.store.DocumentStore``.

    service.py         the entry point of every protocol: authentication and quotas
    authentication.py  checks tokens                   quotas.py   per-tenant rate limits
    operations/        what a request does to documents, keys, secrets and subjects
    sessions/          read-your-writes session tokens
    outcomes.py        the results and errors of operations
    generations.py     limits a delete to one generation of a key
    creation.py        the ids and the records of new documents
    consistency.py     how many replicas a request needs
    events.py          logs creates and deletes
    tenants.py         a tenant's view of the store, which counts and traces calls
    http/              serves the API                  client/     the Python client
    redis/             serves a subset of the Redis protocol
    standin/           runs the API in memory, for application tests
    access_logging.py  opens the access log, and reports lost lines
    process.py         start-up code shared by nodes and standalone document services
    __main__.py        runs the API in a process without a database

The adapters make no decision about a document or a key.
``client/`` imports nothing from the other modules.
"""
