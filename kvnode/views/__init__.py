"""The data that nodes report to operators. Nodes fill it in; commands and the console display it.

    nodes.py        the responses of a node's admin API
    cluster.py      node states and replication lag, derived from all responses
    layout.py       the plan and progress of a layout change
    traces.py       traces, joined across nodes
    rates.py        request rates and latency percentiles
    backup.py       the messages of backups and restores
    tables.py       tables that both the console and commands show

    findings.py     problems as data, and their conversion into messages
    catalog.py      the texts for each finding code
    templates.py    the types and formatters that the catalog uses
    rejections.py   classifies the reasons for which peers reject a connection
    expiry.py       warnings about certificates
    formatting.py   counts, durations, sizes and times
    pasting.py      adapts suggested commands to a cluster, and wraps text around them

Invariant: a field that a released node sends keeps its name and meaning.
"""
