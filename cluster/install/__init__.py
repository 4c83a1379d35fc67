"""``stele install``: sets a host up to run ``stele serve`` or a node file under systemd.

    users.py       the service's user
    units.py       generates the systemd units from the templates beside it
    checks.py      the checks that precede the first change
    changes.py     the changes to a host's files and users
    service.py     controls the service, and waits for it
    first.py       the changes for a host that runs ``stele serve``
    joined.py      the changes for a host that runs a node file
    plan.py        chooses between those two

Rules
-----
1. All checks come first, and change nothing. ``--dry-run`` stops after them.
2. The changes follow from the options and from the host's present state, and each is atomic or can
   be repeated. So the same command finishes an interrupted installation.
3. The host file is the record of the options, and the units are generated from it. A unit without
   one, such as that of ``stele unit``, is adopted (``cluster.deployment.migration``).
4. The unit is written only once the data directory can serve. systemd never restores a new host.
5. Root opens no file in a directory that another user controls. It acts as that user, or runs a
   ``stele`` command, which does.
"""
