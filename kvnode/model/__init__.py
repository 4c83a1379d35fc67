"""The values that a cluster stores. Nothing here does IO.

record.py           a replica's state of a document, and ``merge``: start here
codec.py            a record's encoding, in every version
generations.py      when a key is free for its next document
endings.py          how and when a document has ended
repeats.py          recognises a put or a take that arrives twice
rivals.py           when a returning replica must give up its record of a key
secrets.py          the status of a secret, a document that only its ticket opens
restored_secrets.py what may return of a secret from a backup
recovery.py         when a deleted document can be recovered, and what it becomes
attributes.py       a document's metadata, such as its media type
subjects.py         the keyed hashes of the people whose data a document holds
access_hashes.py    the keyed hashes of documents and subjects in the access log
subject_lookup.py   the pages in which a subject's documents are found
erasure_order.py    the instruction to erase a subject or a tenant
erasure_receipt.py  the signed receipt that an application keeps of an erasure
"""
