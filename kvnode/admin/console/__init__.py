"""The web console at ``/ui``, which shows the live state of the whole cluster.

    pages.py      serves the page, its updates, the sign-in form, and snapshots for other consoles
    monitor.py    runs the poller (``kvnode.views.poller``) each second while a page is open
    overview.py   the state of the cluster after one round of polling
    history.py    the last hour of traffic and replication lag, for the plots
    sections.py   renders the page's sections
    ring.py       renders each region's ring
    document.py   renders the recent documents, one document's replicas and life, and one trace
    plots.py      renders the plots
    markup.py     renders tables and lists

Invariant: all text that goes into HTML is escaped.
"""
