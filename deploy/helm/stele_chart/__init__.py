"""The programs that the Helm chart runs in its pods.

Decisions, without IO:

    errors.py      transient failures, and those that need an operator
    release.py     the chart's values, and the names that follow from them
    settings.py    merging the `config` value into cluster files
    packing.py     fitting the node files into a Secret
    rotation.py    how a rotation of the credentials continues
    regions.py     which regions the files list, as founders or as added
    state.py       the cluster's files and the controller's state, as kept in a Secret
    plan.py        the controller's next step, and when a terminating node may stop
    tokens.py      which application tokens to issue and revoke
    health.py      the controller's readiness and metrics

Adapters:

    kube.py        the Kubernetes API
    admin.py       the nodes' admin API
    cli.py         the `stele` commands that edit the cluster's files
    store.py       the Secrets that hold these files
    reporting.py   the controller's log, Events, probe and metrics port

Entry points:

    controller.py  the Deployment that makes the cluster match the values
    startup.py     a node's init container
    shutdown.py    a node's preStop hook
    follower.py    the follower's readiness probe
    smoke.py       `helm test`

The chart ships this package in a ConfigMap. The package must also run in the previous Stele
version's image, so it uses only the standard library, the `stele` command and the admin API.
"""
