"""A storage node of a cluster.

A node stores records on its disk, serves other nodes, and coordinates clients' requests across a
document's replicas. Read the package in this order:

    topology/             ids, settings, membership, and the consistent-hashing ring
    security/             TLS certificates and bearer tokens
    runtime/              the clock, randomness, logging and other support for a process
    model/                records, ``merge``, and the other values that a cluster stores
    store.py              the interface through which the document service reaches records
    key_rules.py          the result of a create whose key was used before
    access_log.py         the lines that record who has read, changed or erased a document
    clocks/               how far the wall clock can be trusted
    storage/              LevelDB and group commit
    config/               the cluster file, the secret and node files
    rpc/                  the protocol between nodes
    state/                the durable state of the cluster, apart from records
    replica/              this node's records, hints and outbox
    coordinator/          a client's request, across several replicas
    services/             background work
    node.py               assembles a node from these parts
    follower_process.py   runs the backup's follower beside the node of ``stele serve``
    views/                the values that operators see, and the diagnosis of a cluster
    admin/                the admin API, metrics and the console
    capacity/             limits on clients' connections, memory and open files

A standalone document service uses ``client.py`` to send its requests to the nodes.
"""
