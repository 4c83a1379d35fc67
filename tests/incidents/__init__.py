"""Provokes incidents, follows the advice as printed, and checks that all is well afterwards.

    sites.py          a cluster with data and a followed backup, in each way of running
    systemd_sites.py  the same on Debian under systemd, for ``make faults NAME=incidents``
    findings.py       an incident for each critical finding
    refusals.py       an incident for each refusal of a start or a restore
    routine.py        the commands that must print no warning
    unprovoked.py     the findings that have no incident in some way of running, and why
    table.py          registers an incident with the ways in which it runs

Commands run in a shell, and only placeholders such as BACKUP are filled in. Where the advice is
prose, the incident checks its words, and then does what they say.
"""

import pytest

pytest.register_assert_rewrite(
    *(f"{__name__}.{name}" for name in ("findings", "refusals", "routine", "sites"))
)
