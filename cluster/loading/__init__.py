"""Reads documents from users' files, for ``stele load`` and ``stele put``.

    files.py       opens files, directories and pipes, and decompresses them
    names.py       derives a file's key and media type from its name
    formats.py     detects a file's format, and reads plain text
    jsonfiles.py   splits JSON into records          tables.py      splits CSV and TSV into records
    escapes.py     decodes the backslash escapes of database dumps
    excel.py       keeps the cells of an export from becoming formulas, and reverses that
    fields.py      turns a record's fields into a document
    subjects.py    reads a record's subjects         keys.py        hides the content from ids
    documents.py   parsed documents, and the reasons for rejecting input
    losses.py      counts what an export of older data lacks
    originals.py   finds the id that an exported document has in its own cluster
    sending.py     stores the documents in a cluster, and verifies them

Invariant: only ``files``, ``keys``, ``originals`` and ``sending`` do IO. The other modules turn
bytes into documents or rejections.
"""
