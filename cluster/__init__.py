"""``stele``, the operators' command: creates, runs, monitors, changes and backs up clusters.

Each entry imports only from those above it, as ``tests/unit/test_architecture.py`` enforces.

    audit/          searches a node's files, and shares no code with the node
    errors.py       failures and exit codes      concurrency.py  limits concurrent tasks
    redaction.py    keeps keys out of messages   gitignore.py    keeps keys out of git
    terminal.py     messages and progress bars   times.py        the times that people type
    encodings.py    converts text to UTF-8       spool.py        encrypted temporary files
    sorting.py      sorts in temporary files     sizing.py       capacity estimates
    planner.py      settings for new nodes
    edge/           load balancer configuration
    access_search/  searches access logs
    deployment/     how a cluster is run, and how a command reaches it
    directory.py    a cluster's directory
    keys/           the backup key, the recovery key and encryption
    admin/          the client for the admin API
    secure/         the files of a secure cluster
    local/          the processes of a cluster on this machine
    hosts/          changes the members and the credentials of a running cluster
    loading/        documents from files
    backup/         backup, restore and export
    runners/        start, stop, add and replace nodes, in each way of running them
    serving/        the start of ``stele serve``
    install/        sets a host up as a service
    erasure/        erases documents, and checks the receipts
    recovery/       recovers the documents that were deleted in a period
    commands/       the command line

Invariant: nodes import nothing from this package. ``kvnode.config`` defines the files that nodes
read, and ``kvnode.views`` defines their responses to operators.
"""
