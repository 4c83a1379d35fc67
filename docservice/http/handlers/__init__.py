"""The handlers of the endpoints, each an ``async def handler(call: Call) -> Reply``.

    call.py            a request after the pipeline's steps
    reads.py           GET and HEAD under /documents   creates.py        POST /documents
    deletes.py         deletes and takes               bulk.py           many operations at once
    bulk_groups.py     executes the operations that bulk.py has scheduled
    combined.py        the concurrent calls of a client, in one bulk request
    objects.py         raw content at /objects/KEY     secrets.py        the routes under /secrets
    erasures.py        erasing a subject               key_hashes.py     POST /keys/hash
    subject_documents.py  POST /subjects/documents
    probe.py           GET /probe, which has no caller and so gets no ``Call``

A handler parses its own fields, notes its document on the ``Call``, calls one operation, and
formats the result. It raises its errors, which ``docservice.http.api`` turns into responses.
"""
