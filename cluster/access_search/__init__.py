"""Searches access logs (``kvnode.access_log``). Only ``collecting.py`` and ``files.py`` do IO.

parsing.py     finds the lines in the output of collectors and shippers
selection.py   decides which lines concern a document or a subject
evidence.py    what a search has seen: the numbers of all lines, names and errors
collecting.py  gathers that evidence and the selected lines, in constant memory
verdict.py     derives what the search covers, and what it could not see
files.py       reads plain and compressed files
"""
