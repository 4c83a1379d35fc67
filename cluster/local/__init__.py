"""Runs the processes of a cluster on this machine.

    launch.py       implements ``up``, ``down``, ``start`` and ``stop``
    foreground.py   turns ``stele serve`` into the only node of a cluster
    restoring.py    runs that node without clients while its backup is restored
    first_host.py   starts that node once it has peers
    writer_id.py    the id by which that backup knows the directory
    refused_backup.py  the backup on which a start has met a live host
    preparation.py  creates a cluster, and checks that its nodes can start
    first_start.py  corrects the settings of a cluster whose first start has failed
    owner.py        makes root become the user of a service's directory
    volumes.py      makes the keys private again after Kubernetes has applied ``fsGroup``
    healthcheck.py  the health check of the container image
    startup.py      starts processes, and waits until they are ready
    supervisor.py   restarts crashed processes, in the background or as ``stele run``
    processes.py    finds and stops processes, and checks that their ports are free
    logfiles.py     reads logs, and follows them through rotation
    credentials.py  the certificates and node files of a secure local cluster
    balancer.py     runs Envoy as one more process
    balancer_settings.py  reconfigures Envoy when settings change
    survey.py       combines the nodes' reports with the state of local processes and disks

Invariant: a command finishes all its validation before it changes anything.
"""
