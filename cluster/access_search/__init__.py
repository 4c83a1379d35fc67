"""Searches access logs (``kvnode.access_log``). Only ``files.py`` does IO.

parsing.py    finds the lines in the output of collectors and shippers
selection.py  decides which lines concern a document or a subject
evidence.py   collects those lines, and the numbers of all lines
verdict.py    derives what the search covers, and what it could not see
files.py      reads plain and compressed files
"""
