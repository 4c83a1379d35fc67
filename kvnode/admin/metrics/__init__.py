"""The Prometheus metrics of nodes and document services.

    families.py     typed constructors for counters, gauges, summaries and histograms
    requests.py     counts and durations of HTTP requests and coordinator calls
    process.py      the metrics that nodes and document services share
    node.py         the metrics that only nodes have
    negotiation.py  the Content-Type that a scraper accepts

Each metric is declared in the call that reads its value. Names and labels are public.

Rules
-----
1. Label values come from a small fixed set. They are never document ids or free text.
2. The request path only increments plain integers, which are read when Prometheus scrapes. Counting
   therefore adds less than a microsecond to a request.
"""
