"""The election of a key's document in a cluster whose format is below 6.

    creates.py         chooses between the next two
    election.py        the replicas vote on a body, and then it is written
    fast_election.py   that vote and the write in one round trip, if nothing conflicts
    voter.py           a replica's side: VOTE and VOTE_MERGE

This election has a single ballot, so a create that is interrupted can block its key until
``stele upgrade finalize``. Only a rolling upgrade from format 5 needs it. A release that no longer
supports one can delete this package, and ``docservice.format5``. ``kvnode.replica.format5_votes``
must stay for as long as a database may have its rows.
"""
