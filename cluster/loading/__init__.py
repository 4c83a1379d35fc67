"""Reads documents from users' files, for ``stele load`` and ``stele put``.

    files.py       opens files, directories and pipes, and decompresses them
    formats.py     detects a file's format, and reads plain text
    jsonfiles.py   reads JSON                        tables.py      reads CSV and TSV
    documents.py   parsed documents, and the reasons for rejecting input
    sending.py     stores the documents in a cluster, and verifies them

Invariant: only ``files`` and ``sending`` do IO. The other modules turn bytes into documents or
rejections.
"""
