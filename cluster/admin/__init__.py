"""The client for the admin API of nodes, on this machine or on others.

api.py            sends one request to one node, with or without TLS
discovery.py      finds the current nodes, starting from those in the operator's file
cluster.py        a command's live view of the cluster; sends to one, any or all nodes
pinning.py        verifies a node whose HTTP API has the operator's own certificate
findings.py       turns a connection error into a finding
polling.py        polls nodes repeatedly, for live commands
erasure.py        looks for a document, and erases it
tenants.py        finds the tenant that an empty selection may have meant
settings.py       reads the nodes' settings, and waits for a change
jobs.py           follows repairs, drains and layout changes
copies.py         raises the replication factor
upgrade.py        checks the peers' release, and explains what blocks the end of an upgrade
"""
