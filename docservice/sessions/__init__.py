"""Sessions let a client read its own writes at any node.

    session.py         a session's entries, and its token
    judge.py           what an entry means for a replica's record
    rules.py           writes the entries, and consults the judge
    masking.py         keeps a token from revealing content
    loss.py            finds out whether the cluster has lost what a session has seen

The client holds the token, so no server stores a session.
"""
