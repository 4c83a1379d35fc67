"""``stele install``: sets a host up to run ``stele serve`` or a node file under systemd.

    defaults.py    the paths of an installed host, and the defaults that they give every command
    users.py       the service's user
    earlier.py     what an earlier installation has set up
    checks.py      the checks that precede the first change
    changes.py     the changes to a host's files and users
    service.py     controls the service, and waits for it

Rules
-----
1. All checks come first, and change nothing. ``--dry-run`` stops after them.
2. The changes follow from the options and from the host's present state, and each is atomic or can
   be repeated. So the same command finishes an interrupted installation.
3. The unit is the only record of the options, so a unit from ``stele unit`` is adopted like any
   other.
4. The unit is written only once the data directory can serve. systemd never restores a new host.
5. Root opens no file in a directory that another user controls. It acts as that user, or runs a
   ``stele`` command, which does.
"""
