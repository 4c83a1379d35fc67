"""Clients that send every kind of request to a cluster, and record a history of the results.

target.py       the addresses and credentials of the cluster
history.py      the record of each request, which ``scripts.stage.checker`` judges
connections.py  sends a request once over HTTP or the Redis protocol
kinds.py        the table of request kinds; add a new kind there
requests.py     sends a request of any kind, and records it
clients.py      decides which requests to send
batches.py      fills a cluster, races takes and puts, and sends the requests after the last fault
process.py      the process that runs the clients, and its commands

The workload also runs on other hosts and in containers, where only a release of Stele is installed.
It may therefore import only its own modules, aiohttp, msgspec and ``docservice.client``.
"""
