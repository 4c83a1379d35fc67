"""An exhaustive model of one read lease and one delete, on three replicas.

``holder.py`` runs the real ``LeaseHolder`` and ``PartitionStates`` of the replica a1.
``grantors.py`` runs the real ``LeaseGrants`` of a2 and a3. ``requests.py`` has the real decisions
of a delete and of a read. ``cluster.py`` combines their steps, ``search.py`` visits the states of
each scope, and ``ablations.py`` removes one rule at a time.

What is checked
---------------
- Once the delete is acknowledged, no safe read returns the document.
- From every state, a1 gets its lease again if no further fault occurs.

What is modelled
----------------
- Time passes in ticks, without a limit. The holder's clock is as slow as the protocol allows. Times
  are stored relative to the present, which keeps the number of states finite.
- Any step may wait for any number of ticks, or never happen. That stands for delays, pauses, lost
  messages, and cuts in one or both directions.
- The delete's coordinator is any replica, or another node.
- The holder may step aside during a slow commit, and lose that commit in a restart.
- A grantor may stop, and start again with or without its disk.

What is written by hand, and so can differ from the product
-----------------------------------------------------------
The repair ledger, what a repair copies, the end of a probation, and which replicas a request hears.

What is not modelled
--------------------
Other replication factors, layout changes, nodes of other releases, a replica that rejects the
tombstone, a suspend, and a firewall that refuses connections to a running node. The model has only
a1's lease, because a delete that has missed two replicas has no majority.
"""
