"""The data that nodes report to operators, and the diagnosis of a cluster from that data.

This package does no IO and imports no part of a running node. Lower layers can therefore fill in
its types, and the ``stele`` command starts quickly. ``kvnode.admin`` serves the data over HTTP.

    routes.py       the routes of the admin API, for its server and its client
    members.py      the current nodes and their addresses, derived from several nodes' reports
    nodes.py        the responses of a node's admin API
    layout.py       the plan and progress of a layout change
    regions.py      a new region, and the stages of a retirement
    traces.py       traces, merged across nodes
    rates.py        request rates and latency percentiles
    backup.py       the messages of backups and restores
    follower.py     the messages of a backup that follows the cluster
    erasure.py      the request and the receipt of an erasure
    erasure_targets.py   the documents, subjects and tenants that a receipt lists
    observations.py what the nodes have reported during an erasure
    verdict.py      what those reports prove
    recovery.py     the messages that recover the deletes of a period
    settings.py     a node's settings, and the findings from comparing them
    credentials.py  the stage of a rotation, and the tokens in use
    token_files.py  the token files that a host renews
    access_log.py   a line of the access log, and the request for its hashes
    node_keys.py    the keys that wrap a node's key files
    releases.py     a node's version, and whether it is too old
    former_disks.py the disks that have left the cluster

    cluster.py      node states and replication lag, derived from all responses
    key_usage.py    which node keys are still in use
    poller.py       the state of repeated polling, for the console and live commands
    doctor.py       the findings and the overall state of a cluster
    outages.py      withholds irreversible advice during a brief outage
    tables.py       tables that both the console and commands show

    findings.py     problems as data, and their conversion into messages
    catalog.py      the texts for each finding code
    templates.py    the types and formatters that the catalog uses
    rejections.py   classifies the reasons for which peers reject a connection
    expiry.py       warnings about certificates
    formatting.py   counts, durations, sizes and times
    pasting.py      adapts suggested commands to a cluster, and wraps text around them
    chart.py        their equivalents in a release of the Helm chart

Invariant: a field that a released node sends keeps its key and meaning.
"""
