"""A storage node of a cluster.

A node keeps records on its disk, answers other nodes, and coordinates requests of clients over the
replicas of a document. Read the folders in this order:

    topology/             names, settings, members, and who owns what
    security/             who may talk to a secure cluster
    record.py, codec.py   what a replica knows of a document; ``merge`` is the only way it changes
    attributes.py         what is stored beside the content, such as its media type
    work.py               runs a coroutine without a task
    ports.py              clock, entropy and disk: what touches the outside world
    storage/              bytes on disk                  rpc/   messages between nodes
    replica/              what this node holds
    coordinator/          a client's request, over several replicas
    services/             background work
    node.py               one node, put together
    views/, doctor.py     answers for operators as values, and what is wrong in them
    admin/, console/      what operators see and start
    capacity/             connections, memory and open files: how much there is for clients

``client.py`` is the store for a document service that runs in a process of its own.
"""
