"""How much a process has for its clients: connections, memory, open files, checks of tokens.

    capacity.py      how much is taken, by whom, and what was refused
    limits.py        how much memory and how many open files the kernel gives, and what fits into it
    listener.py      the ports for clients: connection limit, deadlines, draining
    sockets.py       writing to one client, and closing its connection
    tokenchecks.py   which tokens are genuine, and how many wrong ones are checked

The rule: when something runs short, the latest client is refused and told why. The process never
ends because of it.
"""
