"""The cost of erasure, and of the sealing behind it.

``make bench ONLY="erasure sealing"`` runs table.py and requests.py, and ``make erasure-cost`` runs
cost.py, isolation.py and tenant.py. ``scripts.erasure`` checks that erasure is complete.

cluster.py    the nodes with their cold documents, and the bytes that they write
pacing.py     the latency of requests at a fixed rate
exposure.py   how long a key still opens a secret that was taken
table.py      a person's erasure, a take and logins, at two sizes of cold data
requests.py   the CPU time of the requests that seal and open rows
cost.py       the bytes, the time and the clients' latency while 1 % of all documents are erased
isolation.py  what the erasures of one tenant cost another, while a node is down
tenant.py     what the erasure of a whole tenant costs the writes of another
"""
