"""Admission control for clients: limits on connections, memory, open files and token checks.

    capacity.py      accounts for connections and memory, and counts rejections
    limits.py        reads the kernel's memory and file limits, and fits the settings to them
    heap.py          returns freed memory to the kernel
    output.py        a connection's unsent output, for clients and for peers
    listener.py      the client ports: connection limit, deadlines and draining
    accepting.py     accepts waiting clients in batches
    scheduler.py     lets connections take turns while requests read large documents
    sockets.py       writes responses to a client's socket, and closes it
    tokenchecks.py   caches token verification, and rate-limits invalid tokens

Invariant: when a resource runs short, the newest client is rejected with a reason. A shortage never
terminates the process.
"""
