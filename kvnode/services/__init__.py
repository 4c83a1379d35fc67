"""A node's background services. Client requests have priority over them.

A service works in short runs, so that it never blocks client requests for long. All services of a
node share one throttle, which limits their bandwidth and event loop time.

    service.py               the interface of a service
    context.py               the dependencies that services share, and their base class
    runner.py                schedules services, and stops them between units of work
    background_throttle.py   limits the bandwidth and event loop time of background work
    background.py            builds the services that requests don't depend on; ``kvnode.node``
                             builds the others
    backoff.py               exponential backoff for a failing peer
    delivery.py              sends records to other replicas, and interprets their responses
    integrity.py             classifies a record as valid, corrupt or written by a newer release
    jobs.py                  progress and cancellation of long operations that an operator started
    access.py                replicates token revocations, quotas and node addresses
    drain.py                 takes a running node out of service
    id_filter_builder.py     fills the filter that proves that a new id is absent
    vote_settler.py          finishes the elections whose coordinator has failed

    membership/     failure detection, leases, clock checks and format upgrades
    repair/         hinted handoff, anti-entropy repair and scrubbing
    removal/        expiry, tombstone purges and erasure
    regions/        cross-region replication
    layout/         rebalancing
    backup/         backup and restore

Import rule: the folders don't import each other, except that ``layout``, ``regions`` and ``backup``
may import ``repair``. All of them may import the modules listed above, except ``background.py``.
"""
