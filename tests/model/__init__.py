"""An exhaustive model of one key, which runs the product's own code.

It visits every state that a few requests can reach (``docs/internals/simulation.md``).

    python -m tests.model [--traces] [SCOPE ...]

``timeline.py`` has the ticks in which time passes, and ``scopes.py`` the bounds of each search.
``replicas.py`` runs the real ``Replica`` on one row. ``requests.py`` runs the real document service
on ``store.py``, which connects the real coordinators to such replicas. ``batches.py`` adds the fast
path of takes, and ``replays.py`` the replay of an erasure receipt. ``repair.py`` has the steps that
replicas take by themselves, and ``cluster.py`` combines all steps into states.

``responses.py`` turns what clients were told into ``promises.py``, which ``checks.py`` compares
with the replicas. ``losses.py`` lists the faults that the manual admits. ``search.py`` visits the
states, and ``ablations.py`` removes safeguards, whose faults the model must then find.

The package ``leases`` is a separate model, of the read lease.

What is modelled
----------------
- Requests run one at a time, each through any node and on any majority. Only a replay has two
  steps, between which other requests may run.
- A request names no level, unless its kind says so. The cluster's default is the safe level.
- Every take is tried on the fast path, and on the ordinary one.
- Every write stays *in flight* until the next purge, and may reach any replica at any time, twice
  or never. That stands for delays, hints, duplicates and the outbox.
- Anti-entropy repair, read repair, the sweep, the news of a purge and an erasure order reach each
  replica separately.
- One replica may leave for longer than the retention, with hints. It is rebuilt when it returns.

What is written by hand, and so can differ from the product
-----------------------------------------------------------
- Which replicas a read or a write contacts, and when it has its quorum (``store.py``).
- The order of a repair's and a rebuild's steps, and when a purge is agreed (``repair.py`` and
  ``cluster.py``). Of a repair session, only the filter for expired records is the product's, so the
  model cannot find a bug in the choice of buckets.
- What a replay's reads and lookups return (``replays.py``).

What is not modelled
--------------------
Other concurrent requests, open votes, the fast path of elections, batches of several takes, takes
through a node that is no replica, sessions, nonces, quarantined copies, lost disks, layout changes,
regions that are declared gone, nodes of other releases, and any wrong clock but one that dates a
first document far ahead.
"""
