"""The two axes of ``test_copy_paths.py``.

kinds.py    the kinds of documents, and the client that creates and observes them
paths.py    the mechanisms that copy documents, each with the proof that it did so
"""
