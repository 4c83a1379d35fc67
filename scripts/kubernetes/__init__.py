"""Tests the Helm chart on a real Kubernetes cluster, under client load: ``make kubernetes``.

    release.py     a release in a namespace, installed by Helm or by `kubectl apply`
    clients.py     starts the workload in a pod or on this machine
    lifecycle.py   scenarios for a single release
    changes.py     scenarios that change a running release's settings and credentials
    monitoring.py  a scenario in which the controller and backups fail
    recovery.py    scenarios with two releases: a restore drill, and regions
    loss.py        a scenario that loses all volumes, and restores the same release

KUBECONFIG names the cluster. Each scenario creates its own namespaces, and deletes them at the end.
"""
