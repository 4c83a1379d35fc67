"""A storage node of a cluster.

A node stores records on its disk, serves other nodes, and coordinates clients' requests across a
document's replicas. Read the package in this order:

    topology/             ids, settings, membership, and the consistent-hashing ring
    security/             TLS certificates and bearer tokens
    record.py, codec.py   a replica's state of a document, ``merge``, and its encoding
    generations.py        when a key is free for its next document
    attributes.py         a document's metadata, such as its media type
    subjects.py           the keyed hashes of the people whose data a document holds
    erasure_order.py      the instruction to erase a subject or a tenant
    erasure_receipt.py    the signed receipt that an application keeps of an erasure
    store.py              the interface through which the document service reaches records
    work.py               runs a coroutine without a task
    ports.py              the interfaces to the clock, randomness and disk space
    clocks/               how far the wall clock can be trusted
    storage/              LevelDB and group commit
    config/               the cluster file, the secret and node files
    rpc/                  the protocol between nodes
    replica/              this node's records, hints and outbox
    coordinator/          a client's request, across several replicas
    services/             background work
    node.py               assembles a node from these parts
    views/                the values that operators see, and the diagnosis of a cluster
    admin/                the admin API, metrics and the console
    capacity/             limits on clients' connections, memory and open files

A standalone document service uses ``client.py`` to send its requests to the nodes.
"""
