"""The commands of ``stele``, one module per subject. ``cluster.__main__`` registers them.

    nodes.py           up, down, clean, start, stop, restart
    status.py          status, doctor            inspection.py   ring, owners, hints, traces, trace
    logs.py            events, logs              top.py          top
    documents.py       get, take                 put.py          put
    rm.py              rm                        rotate.py       rotate
    erase.py           erase                     load.py         load
    backup.py          backup                    restore.py      restore
    export.py          export                    clocks.py       clocks
    audit.py           audit                     secrets.py      secret
    serve.py           serve                     node_keys.py    node-keys
    access_log.py      access-log                units.py        unit
    repair.py          repair, replace, drain, trust
    recover.py         recover                   recover_period.py  its option --since
    layout.py          layout, leave, forget     regions.py      region
    hosts.py           cluster                   service.py      run
    add.py             add                       renew.py        renew
    tokens.py          token, tenant, operator   upgrade.py      upgrade
    configuration.py   config check, edge        prometheus.py   prometheus
    settings.py        config get, set, unset    capacity.py     capacity

    options.py   shared options, and the printing of results
    loading.py   imports a command, or only reads its description
    privileges.py  the rights that a command keeps when root runs it
    parsing.py   rejects conflicting options, and passes options on to subcommands
    times.py     the options that take a time, and how a command shows their period
    access.py    connects the commands for documents to the HTTP API
    selection.py selects a document by its id or its key
    erase_selection.py  validates the ids, keys, lists and subjects of `stele erase`
    export_selection.py  selects the documents of `stele export`, and explains a miss
    backup_damage.py          `stele backup --heal`, and what a command shows about damage
    damage_reports.py         the cluster's list of damaged backups
    backup_interval.py        the option --interval of a follower
    seen_notes.py             the notes that `stele doctor` prints only once
    tables.py    tables, events and findings for the terminal

Invariant: a command reports what it did, as text or JSON, and its exit code matches the report.
"""
