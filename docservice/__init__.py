"""The document API. It is stateless, and works over any ``kvnode.store.DocumentStore``.

    service.py         the entry point of every protocol: admits a client to its tenant's documents
    authentication.py  checks tokens                   quotas.py   what a tenant may use
    documents.py       creates, reads, deletes and takes documents
    objects.py         write-once puts, for protocols that know only keys and bytes
    creation.py        the ids and the records of new documents
    consistency.py     how many replicas a request needs
    session.py         tokens that record what a client has seen
    events.py          creates and deletes in the log
    tenants.py         a tenant's way to the store, on which calls are counted and traced
    http/              serves the API                  client/     the Python client
    __main__.py        runs the API in a process without a database
    standin.py         runs it for the tests of other programs, in memory

The rule: everything that is decided about a document is decided in ``documents.py``. ``client/``
imports nothing from the other files.
"""
