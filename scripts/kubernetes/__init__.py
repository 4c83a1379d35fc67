"""Tests the Helm chart on a real Kubernetes cluster, under load: ``make faults NAME=kubernetes``.

    release.py     a release in a namespace, installed by Helm or by `kubectl apply`
    clients.py     starts the workload in a pod or on this machine
    runbook.py     extracts the commands of the manual, and of messages
    shell.py       runs those commands as they are printed
    doctor.py      waits for findings, and follows their advice
    lifecycle.py   scenarios for a single release
    changes.py     scenarios that change a running release's settings and credentials
    monitoring.py  a scenario in which the controller and backups fail
    recovery.py    scenarios with two releases: a restore drill, and regions
    new_region.py  a scenario that adds a region, and retires the first one
    loss.py        scenarios that lose all volumes or the whole release, and restore it
    advice.py      a scenario that follows the advice of the notes, nodes, Jobs and controller
    followed.py    a scenario in which a cluster falls behind the backup that follows it
    incidents.py   a scenario that provokes critical findings, and follows their advice
    disasters.py   a scenario that does the same for outages and refusals, without load
    unprovoked.py  the critical findings and the refusals that no scenario provokes, and why

KUBECONFIG names the cluster. Each scenario creates its own namespaces, and deletes them at the end.

Scenarios grow a cluster to five nodes or more, each of which requests half a CPU. On a smaller
Kubernetes cluster, pass ``--values`` a file with ``resources: {requests: {cpu: 50m}}``. ``backup``,
``behind``, ``incidents`` and ``disasters`` need ``--s3``; the upgrades need ``--previous``.
"""
