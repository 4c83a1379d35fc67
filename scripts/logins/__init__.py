"""Checks that logins with secrets outlast failures (``make failover``).

    events.py        the shipped clients with their defaults, through one event at a time
    application.py   the program that it runs; application.mjs is the same in JavaScript
    lossy.py         a proxy that drops the responses to takes
    regions.py       the loss of a region, while forged and used tickets arrive

Each check starts its own cluster of two regions.
"""
