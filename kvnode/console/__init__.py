"""The web console at ``/ui``, which shows the live state of the whole cluster.

    pages.py      serves the page, its updates, the sign-in form, and snapshots for other consoles
    poller.py     polls all nodes each second while a page is open, and combines their responses
    sections.py   renders the page's sections and plots

Invariant: all text that goes into HTML is escaped.
"""
