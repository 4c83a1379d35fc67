"""Checks that logins with secrets outlast failures (``make faults NAME=failover``).

    events.py        the shipped clients with their defaults, through one event at a time
    application.py   the program that it runs; application.mjs is the same in JavaScript
    regions.py       the loss of a region, while forged and used tickets arrive
    sick.py          the shipped clients, while one node of three is sick
    ailments.py      its faults
    mixed.py         the program that it runs; mixed.mjs is the same in JavaScript
    rivals.py        Vault and PostgreSQL with the same faults
    recipes.py       the guide's recipes, while one node of three is hung or cut off
    printed.py       extracts them from the manual
    guide.py         the program that calls them; guide.mjs is the same in JavaScript
    against.py       the cost of a login and its fate under overload, beside another commit
    plans.py         the schedule of such a program; plans.mjs runs one in JavaScript
    applications.py  runs the programs during a fault

Each check starts its own cluster.
"""
