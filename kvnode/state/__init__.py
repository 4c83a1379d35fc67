"""The durable state of the cluster that each node keeps beside its records.

node_state.py     holds the cluster state and the clock guard
cluster_state.py  node starts, layouts and the cluster format, each with its own rule for ordering
region_states.py  counters that say which regions take part
registry.py       last-writer-wins entries: tokens, quotas, addresses and settings
registry_kinds.py one row for each kind of entry. New cluster state goes there
"""
