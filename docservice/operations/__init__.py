"""What a request does to one tenant's documents, whichever protocol has brought it.

    documents.py       assembles the next four, and secrets
    creates.py         reads.py        deletes.py      takes.py
    secrets.py         documents that only a ticket opens, once
    tickets.py         their tickets, handles and encryption
    keys.py            the rules for write-once keys, for /objects and Redis
    late_creates.py    keeps an abandoned create from following its subject's erasure
    tenant_check.py    keeps a delete or a take by id away from another tenant's document
    recovered_copies.py  finds the copies that an erasing delete must erase too
    subjects.py        the people whose data a document holds
    subject_documents.py  returns a subject's documents in pages
    key_hashes.py      hashes keys with the cluster secret, so that ids do not reveal them

Operations are coroutines that raise their errors. Only ``Creates.create`` takes a callback, which
it passes on to the batcher.
"""
