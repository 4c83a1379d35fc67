"""``stele``, the operators' command: creates, runs, monitors, changes and backs up clusters.

    commands/      the command line             terminal.py      messages and progress bars
    directory.py   a cluster's directory        admin/           the client for the admin API
    local/         a cluster on this machine    hosts/           a secure cluster on several hosts
    planner.py     settings for new nodes       sizing.py        capacity estimates
    loading/       documents from files         encodings.py     converts text files to UTF-8
    backup/        backup, restore and export   edge/            load balancer configuration
    redaction.py   keeps keys out of messages   gitignore.py     keeps keys out of git
    spool.py       temporary files that leave no plaintext
    times.py       the times that people type   sorting.py       sorts in temporary files
    errors.py      failures and exit codes      concurrency.py   limits concurrent tasks
    audit/         searches a node's files    access_search/   searches access logs
    recovery/      recovers the documents that were deleted in a period
    install/       sets a host up as a service
    runner.py      how ``stele serve`` runs a directory, and its systemd service
    key_sources.py finds the node keys for an audit
    key_lists.py   creates and changes a list of node keys
    token_files.py the files from which applications read their tokens

Invariant: nodes import nothing from this package. ``kvnode.config`` defines the files that nodes
read, and ``kvnode.views`` defines their responses to operators.
"""
