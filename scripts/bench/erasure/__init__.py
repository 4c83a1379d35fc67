"""The cost of erasure, and of the sealing behind it: ``make bench ONLY="erasure sealing"``.

cluster.py   three nodes with cold documents, and the bytes that they write
exposure.py  how long a key still opens a secret that was taken
table.py     a person's erasure, a take and logins, at two sizes of cold data
requests.py  the CPU time of the requests that seal and open rows
"""
