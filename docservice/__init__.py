"""The document API. It is stateless, and works over any ``kvnode.store.DocumentStore``.

    service.py         the entry point of every protocol: authentication and quotas
    authentication.py  checks tokens                   quotas.py   per-tenant rate limits
    documents.py       one tenant's documents; it assembles the next four
    creates.py         reads.py        deletes.py      takes.py
    outcomes.py        their results and errors
    secrets.py         documents that only a ticket opens, once
    tickets.py         their tickets, handles and encryption
    keys.py            the rules for write-once keys, for /objects and Redis
    tenant_check.py    keeps a delete or a take by id away from another tenant's document
    generations.py     limits a delete to one generation of a key
    elections.py       creates that prefer an election, and their fallback
    subjects.py        the people whose data a document holds
    subject_documents.py  returns a subject's documents in pages
    key_hashes.py      hashes keys with the cluster secret, so that ids do not reveal them
    creation.py        the ids and the records of new documents
    consistency.py     how many replicas a request needs
    session.py         read-your-writes session tokens
    session_judge.py   what a session's entry means for a replica's record
    session_rules.py   writes a session's entries, and consults the judge
    session_masking.py keeps a token from revealing content
    session_loss.py    finds out whether the cluster has lost what a session has seen
    events.py          logs creates and deletes
    access_logging.py  opens the access log, and reports lost lines
    tenants.py         a tenant's view of the store, which counts and traces calls
    http/              serves the API                  client/     the Python client
    redis/             serves a subset of the Redis protocol
    __main__.py        runs the API in a process without a database
    process.py         start-up code shared by nodes and standalone document services
    standin.py         runs the API in memory, for application tests; standin_control.py,
                       standin_faults.py and standin_command.py let a test control it

The adapters make no decision about a document or a key.
``client/`` imports nothing from the other modules.
"""
