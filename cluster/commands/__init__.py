"""The commands of ``stele``, one module per subject. ``cluster.__main__`` registers them.

    nodes.py      up, down, clean, start, stop, restart, replace, repair, drain, trust, recover
    status.py     status, doctor            looking.py    ring, owners, hints, traces, trace
    live.py       events, logs, top         documents.py  put, get, rm
    load.py       load                      layout.py     layout, leave, forget, region
    backup.py     backup                    restore.py    restore, export
    hosts.py      cluster, run, unit, add, renew, operator, token, tenant
    planning.py   capacity, config, edge, prometheus

    options.py    shared options, and the printing of results
    tables.py     tables, events and findings for the terminal
    streams.py    handles closed standard streams and broken pipes

Invariant: a command reports what it did, as text or JSON, and its exit code matches the report.
"""
